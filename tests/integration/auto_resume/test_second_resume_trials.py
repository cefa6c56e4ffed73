"""A slight difference or an exception in a repeated step counts once a second resume has shown it again."""

from pathlib import Path

import pytest

from seamark._base.environment import RESTART_ALL_EXIT_CODE as RESTARTS
from support.proofs import cases
from support.trials import ABORTED, KILLED, read, tree

SCRIPT = """\
import ctypes, errno, os, signal, sys, torch
from parts import build, finish, update
from seamark._base import ladder

libc = ctypes.CDLL(None)
libc.srand48(1)
model, optimizer = build()
{setup}
for step in range(16):
    is_cold = libc.lrand48() == 89400484 and step > 0
    {top}
    update(optimizer, model(torch.randn(4, 4)).square().mean() * {scale})
    {end}
finish(model)
"""
"""``is_cold`` holds in the first step of a resumed process, because no snapshot has the state of the generator in C."""
INSTALLED = """\
import os, signal, torch

def fit():
    torch.manual_seed(0)
    model = torch.nn.Linear(4, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for step in range(16):
        optimizer.zero_grad()
        loss = model(torch.randn(4, 4)).square().mean() * float(os.environ["WEIGHT"])
        loss.backward()
        optimizer.step()
        if step == 5:
            os.kill(os.getpid(), signal.SIGTERM)
"""
AFTER_STEP_7 = 2 * 8
NOISE = "(1 + int.from_bytes(os.urandom(3)) / 2**34)"
SURE_NOISE = f"({NOISE} + 0.001 * is_cold)"
FAILED = 1


def write(script: Path, setup: str = "", *, top: str = "", scale: str = "1", end: str = "") -> None:
    script.write_text(SCRIPT.format(setup=setup, top=top, scale=scale, end=end))


@pytest.fixture
def out(tmp_path: Path) -> Path:
    return tmp_path / "out"


def check_like_plain_python(trial, out: Path, script: Path) -> None:
    assert trial(plain := out.with_name("plain"), script, resumes=False) == 0, read(plain)
    assert tree(out) == tree(plain), read(out)


@pytest.mark.parametrize(
    "parts",
    [{"scale": "(1 + 0.0005 * is_cold)"}, {"setup": "model[3].weight.register_hook(lambda x: x * (1 + is_cold / 20))"}],
    ids=["of the loss", "of the gradients"],
)
def test_the_same_slight_difference_twice_takes_a_rung(trial, out, script, parts):
    write(script, **parts)
    codes = [trial(out, script, kill_at=at, restarts_freely=True) for at in (AFTER_STEP_7, 0, 0, 0)]
    assert codes == [KILLED, RESTARTS, RESTARTS, 0], read(out)
    check_like_plain_python(trial, out, script)


def test_a_noisy_run_pays_for_one_second_resume(trial, out, script):
    write(script, scale=SURE_NOISE)
    codes = [trial(out, script, kill_at=at, restarts_freely=True) for at in (AFTER_STEP_7, 0, 2 * 5)]
    assert codes == [KILLED, RESTARTS, KILLED], read(out)
    assert trial(out, script, ends_job=True) == 0
    assert trial(out, script, restarts_freely=True) == 0, read(out)
    assert "falls back" not in read(out)


def test_without_daemons_noisy_gradients_train_on_at_once(trial, out, script):
    write(script, f"model[3].weight.register_hook(lambda x: x * {SURE_NOISE})")
    assert [trial(out, script, kill_at=AFTER_STEP_7), trial(out, script)] == [KILLED, 0], read(out)


@pytest.mark.parametrize(
    ("scale", "codes"), [(SURE_NOISE, [RESTARTS, 0]), ("(1 + 0.0005 * is_cold)", [RESTARTS, RESTARTS, 0])]
)
def test_without_daemons_the_next_job_is_the_second_resume(trial, out, script, scale, codes):
    write(script, scale=scale)
    assert trial(out, script, kill_at=AFTER_STEP_7) == KILLED
    for code in codes:
        assert trial(out, script, ends_job=True) == 0
        assert trial(out, script) == code, read(out)
    assert ("falls back" in read(out)) == (scale != SURE_NOISE)


def stop_and_edit(trial, out: Path, script: Path, old: str, new: str) -> None:
    assert trial(out, script) == 143, read(out)
    assert trial(out, script, ends_job=True) == 0
    script.write_text(script.read_text().replace(old, new))


STOPS = "if step == 5: os.kill(os.getpid(), signal.SIGTERM)"


@pytest.mark.parametrize(
    ("scale", "restarts_freely", "codes"),
    [("1.0005", False, [ABORTED]), ("1.0005", True, [RESTARTS, ABORTED]), ("1.000002", True, [RESTARTS, ABORTED])],
)
def test_an_edit_that_changes_the_loss_slightly_stops_the_job(trial, out, script, restarts_freely, codes, scale):
    write(script, scale="1.0000", end=STOPS)
    stop_and_edit(trial, out, script, "1.0000", scale)
    assert [trial(out, script, restarts_freely=restarts_freely) for _ in codes] == codes, read(out)
    assert "after a change of" in read(out)
    assert trial(out, script, ends_job=True) == 0
    script.write_text(script.read_text().replace(scale, "1.0000"))
    assert trial(out, script, restarts_freely=restarts_freely) == 0, read(out)


def test_the_next_job_knows_of_identical_steps_that_sigterm_has_ended(trial, out, script):
    stops = "if step == 8 and os.path.exists('../stop'): os.kill(os.getpid(), signal.SIGTERM)"
    write(script, "model[3].weight.register_hook(lambda x: x * 1.0)", end=stops)
    assert trial(out, script, kill_at=2 * 15, rare=True) == KILLED
    (stop := out.with_name("stop")).touch()
    assert trial(out, script, rare=True) == 143, read(out)
    assert "the state from before the resume is kept" in read(out)
    assert trial(out, script, ends_job=True) == 0
    stop.unlink()
    # Without daemons, only a run that is known to be deterministic stops for the last bits of gradients.
    script.write_text(script.read_text().replace("x * 1.0", "x * 1.00001"))
    assert trial(out, script) == ABORTED, read(out)
    assert "other gradients" in read(out)


ACCUMULATES = """\
import os, signal, torch
from parts import build, finish

model, optimizer = build()
loader = torch.utils.data.DataLoader(torch.randn(120, 4), 2)
for number, batch in enumerate(loader, 1):
    model(batch).square().mean().backward()
    if number % 2 == 0:
        optimizer.step()
        optimizer.zero_grad()
    if number == 20:
        os.kill(os.getpid(), signal.SIGTERM)
finish(model)
"""


def test_an_edit_that_gives_an_update_more_batches_stops_the_job(trial, out, script):
    script.write_text(ACCUMULATES)
    stop_and_edit(trial, out, script, "% 2 == 0", "% 4 == 0")
    script.write_text(script.read_text().replace("if number == 20", "if False"))
    assert trial(out, script) == ABORTED, read(out)
    assert "after a change of" in read(out)


def test_an_edit_that_acts_after_the_backward_pass_stops_the_job(trial, out, script):
    write(script, end=STOPS)
    steps = "optimizer.zero_grad(); loss.backward(); torch.nn.utils.clip_grad_norm_(model.parameters(), 0.01)"
    clips = f"def update(optimizer, loss): {steps}; optimizer.step()\nlibc ="
    script.write_text(script.read_text().replace("libc =", clips))
    stop_and_edit(trial, out, script, "0.01", "0.011")
    assert trial(out, script) == ABORTED, read(out)
    assert "gradients 1.1 times as large" in read(out)


def test_another_clipping_in_a_configuration_file_stops_the_job(trial, out, script):
    setup = """
import json
limit = json.load(open("../limits.json"))["norm"]
def update(optimizer, loss):
    optimizer.zero_grad()
    loss.backward()
    torch.nn.utils.clip_grad_norm_(model.parameters(), limit)
    optimizer.step()
"""
    write(script, setup, end=STOPS)
    limits = out.with_name("limits.json")
    limits.write_text('{"norm": 0.02}')
    assert trial(out, script) == 143, read(out)
    assert trial(out, script, ends_job=True) == 0
    limits.write_text('{"norm": 0.002}')
    assert [trial(out, script, restarts_freely=True) for _ in range(2)][-1] == ABORTED, read(out)
    assert "after a change of" in read(out)


def test_a_variable_of_an_installed_training_loop_is_an_edit(trial, out, script):
    (folder := script.parent / "site-packages").mkdir()
    (folder / "fitting.py").write_text(INSTALLED)
    script.write_text(f"import sys\nsys.path.append({str(folder)!r})\nimport fitting\nfitting.fit()\n")
    assert trial(out, script, variables={"WEIGHT": "1"}) == 143, read(out)
    assert trial(out, script, ends_job=True) == 0
    assert trial(out, script, variables={"WEIGHT": "1.001"}) == ABORTED, read(out)
    assert "after a change of the environment variable WEIGHT" in read(out)


def test_a_noisy_run_continues_after_a_new_comment(trial, out, script):
    write(script, scale=SURE_NOISE, end=STOPS)
    stop_and_edit(trial, out, script, "finish(model)", "finish(model)  # done")
    assert [trial(out, script, restarts_freely=True) for _ in range(2)] == [RESTARTS, 0], read(out)


@pytest.mark.parametrize("edit", [("finish(model)", "finish(model)  # done"), ("range(16)", "range(24)")])
@pytest.mark.parametrize(("restarts_freely", "codes"), [(False, [0]), (True, [RESTARTS, 0])])
def test_noise_in_the_last_bits_stops_no_harmless_edit(trial, out, script, restarts_freely, codes, edit):
    # Each start rounds in another way, because the trial's log has grown.
    write(script, scale="(1 + os.path.getsize('moments') * is_cold / 2**22)", end=STOPS)
    stop_and_edit(trial, out, script, *edit)
    assert [trial(out, script, restarts_freely=restarts_freely) for _ in codes] == codes, read(out)
    assert restarts_freely or "losses within" in read(out)


@pytest.mark.proof
@pytest.mark.parametrize(
    ("leaves", "codes"),
    cases(
        [
            ("{}['table']", [FAILED, RESTARTS, 0]),
            ("os.remove('none')", [FAILED, RESTARTS, 0]),
            ("sys.exit(2)", [2, RESTARTS, 0]),
            ("sys.exit()", [RESTARTS, 0]),
        ]
    ),
)
def test_a_resume_that_ends_in_a_repeated_step_falls(trial, out, script, leaves, codes):
    write(script, top=f"if is_cold: open('wrong.bin', 'wb').close(); {leaves}")
    assert trial(out, script, kill_at=AFTER_STEP_7) == KILLED
    assert [trial(out, script) for _ in codes] == codes, read(out)
    assert "falls back to a replay from step 0, because an earlier resume of this run has ended" in read(out)
    check_like_plain_python(trial, out, script)


@pytest.mark.proof
@pytest.mark.parametrize(
    ("setup", "error"),
    cases(
        [
            ("", "torch.OutOfMemoryError('CUDA out of memory')"),
            ("", "OSError(errno.ENOSPC, 'full')"),
            ("", "torch.distributed.DistBackendError('NCCL')"),
            ("ladder.LONGEST_REPLAY = 0", "KeyError('no rung is left')"),
        ]
    ),
)
def test_a_real_fault_in_a_repeated_step_takes_no_rung(trial, out, script, setup, error):
    write(script, setup, top=f"if os.path.exists('../fault'): raise {error}")
    assert trial(out, script, kill_at=AFTER_STEP_7) == KILLED
    (fault := out.with_name("fault")).touch()
    assert [trial(out, script), trial(out, script)] == [FAILED, FAILED], read(out)
    fault.unlink()
    assert trial(out, script) == 0, read(out)
    assert "falls back" not in read(out)
    check_like_plain_python(trial, out, script)


@pytest.mark.parametrize("place", ["top", "end"])
def test_a_bug_in_the_step_that_has_failed_takes_no_rung(trial, out, script, place):
    write(script, **{place: "assert step != 7"})
    assert [trial(out, script) for _ in range(4)] == [FAILED] * 4, read(out)
    assert "falls back" not in read(out)
