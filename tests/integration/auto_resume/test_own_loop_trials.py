"""Unchanged scripts under ``--auto-resume``, on one rank and without daemons. The kills are real."""

from __future__ import annotations

import os
import random
import shutil
import textwrap
from pathlib import Path

import pytest

from seamark._base.environment import RESTART_ALL_EXIT_CODE
from support.proofs import cases, size
from support.trials import ABORTED, KILLED, SCRIPT, SCRIPTS, leave_on_disk, notes, read

SHAPES = [
    "epochs", "persistent_workers", "curriculum", "teacher", "by_hand", "two_loops_in_an_epoch", "folds",
    "new_optimizer_in_each_epoch", "shuffled_list", "own_checkpoint", "wrapped_optimizer", "late_first_update",
    "logging_generator", "compiled", "kept_state_dicts", "slices_of_a_generator",
]  # fmt: skip


def command_of(shape: str) -> list:
    return [SCRIPTS / "at_top_level.py"] if shape == "at_top_level" else [SCRIPTS / "shapes.py", shape]


@pytest.mark.proof
@pytest.mark.parametrize("shape", cases(["at_top_level", *SHAPES]))
def test_kills_at_random_moments_leave_the_result_of_the_plain_script(trial, tmp_path: Path, shape: str) -> None:
    command, plain = command_of(shape), tmp_path / "plain"
    assert trial(plain, *command, resumes=False) == 0, read(plain)
    moments = read(plain, "moments")
    for seed in range(size(1, 25)):
        out, numbers = tmp_path / str(seed), random.Random(f"{shape} {seed}")
        kills = [numbers.randint(3, len(moments) // 2), *(numbers.randint(1, len(moments) // 4) for _ in range(2))]
        assert [trial(out, *command, kill_at=moment) for moment in kills] == [KILLED] * 3, read(out)
        assert trial(out, *command) == 0, read(out)
        assert read(out, "result") == read(plain, "result"), (kills, read(out))
        assert notes(out) == [], kills
        # A loop that had ended repeats its last step. Before the first snapshot, a loop may have made a few.
        most = {"two_loops_in_an_epoch": 2, "folds": 3, "late_first_update": 8}.get(shape, 1)
        assert read(out, "moments").count("u") <= moments.count("u") + 3 * most, kills
        assert not list(out.glob("_seamark*"))


def test_what_cannot_be_restored_is_said(trial, tmp_path: Path) -> None:
    command = command_of("batches_from_a_queue")
    assert trial(tmp_path, *command, kill_at=12) == KILLED
    assert trial(tmp_path, *command, variables={"SEAMARK_ACCEPT_DIFFERENCE": "1"}) == 0
    assert "Snapshots may not cover: batches" in read(tmp_path)


def test_hidden_state_that_a_normalization_shrinks_is_found(trial, tmp_path: Path) -> None:
    command = command_of("hidden_counter")
    assert trial(plain := tmp_path / "plain", *command, resumes=False) == 0
    codes = [trial(tmp_path, *command, kill_at=at, restarts_freely=True) for at in (12, 0, 0, 0)]
    assert codes == [KILLED, RESTART_ALL_EXIT_CODE, RESTART_ALL_EXIT_CODE, 0], read(tmp_path)
    assert "the resumed run differs from step 5 on: loss" in read(tmp_path)
    assert read(tmp_path, "result") == read(plain, "result")


def test_a_loop_over_callbacks_that_save_is_no_training(trial, tmp_path: Path, script: Path) -> None:
    setup = """\
from torch.distributed.checkpoint.state_dict import get_optimizer_state_dict

for pre_train in (lambda: torch.set_printoptions(1), lambda: get_optimizer_state_dict(model, optimizer), int):
    pre_train()
assert str(torch.tensor(0.5)) == "tensor(0.5)"
total = 0.0
"""
    script.write_text(SCRIPT.replace("total = 0.0\n", setup))
    assert trial(plain := tmp_path / "plain", script, resumes=False) == 0
    assert (trial(tmp_path, script, kill_at=13), trial(tmp_path, script)) == (KILLED, 0), read(tmp_path)
    assert read(tmp_path, "result") == read(plain, "result")
    assert "the loop at train.py:7" not in read(tmp_path)


def test_a_temporary_file_at_the_begin_of_an_epoch_is_no_output(trial, tmp_path: Path, script: Path) -> None:
    script.write_text(
        "import tempfile\n" + SCRIPT.replace("    for step", "    tempfile.TemporaryFile()\n    for step")
    )
    assert (trial(tmp_path, script, kill_at=13), trial(tmp_path, script)) == (KILLED, 0)
    assert notes(tmp_path) == []


@pytest.mark.parametrize(("name", "mode", "prefix"), [("log", "a", ""), ("events.out.tfevents.1.host", "ab", "b")])
def test_a_kill_takes_no_finished_step_out_of_a_log(trial, tmp_path: Path, script: Path, name, mode, prefix) -> None:
    end = f"        log.write({prefix}'%d ' % (4 * epoch + step))\nlog.close()\nfinish(model"
    script.write_text(f"log = open({name!r}, {mode!r})\n" + SCRIPT.replace("finish(model", end))
    assert (trial(tmp_path, script, kill_at=13), trial(tmp_path, script)) == (KILLED, 0)
    assert set(map(int, read(tmp_path, name).split())) == set(range(12))


def test_a_later_run_goes_on_from_the_disk_with_an_edited_script(trial, tmp_path: Path, script: Path) -> None:
    directory = leave_on_disk(trial, out := tmp_path / "out", script)
    loops = "the loop at ../train.py:7, inside the loop at ../train.py:6"
    assert f"attached to {loops}, and saves to {directory.name}" in read(out)
    edited = SCRIPT.replace("range(3)", "range(4)").replace("total = ", "for word in 'ab':\n    word.upper()\ntotal = ")
    script.write_text(edited)
    assert trial(out, script) == trial(tmp_path / "plain", script, resumes=False) == 0
    assert read(out, "result") == read(tmp_path / "plain", "result")
    assert read(out, "moments").count("u") in (16 - 6, 16 - 5)
    assert f"{directory.name} or use --from-scratch" in read(out)


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("for epoch in", "for turn in", "it was saved by the loop '__main__: for epoch'"),
        ("for step in", "for number in", "reaching the saved iteration of the inner loop '__main__: for step'"),
    ],
)
def test_a_script_of_another_shape_is_told_how_to_begin_again(trial, tmp_path, script, old, new, message) -> None:
    directory = leave_on_disk(trial, out := tmp_path / "out", script)
    script.write_text(SCRIPT.replace(old, new))
    assert trial(out, script) == ABORTED
    assert message in read(out)
    assert "start again" in read(out)
    assert list(directory.glob("loop-1/snapshot_*"))


def test_a_model_of_another_shape_is_refused_even_if_the_user_accepts_it(trial, tmp_path: Path, script: Path) -> None:
    directory = leave_on_disk(trial, out := tmp_path / "out", script)
    script.write_text(SCRIPT.replace("total = 0.0", "model.append(torch.nn.Linear(4, 4))\ntotal = 0.0"))
    assert trial(out, script) == ABORTED
    assert "another experiment, because these differ: the settings of the layers" in read(out)
    assert "--from-scratch" in read(out)
    assert trial(out, script, variables={"SEAMARK_ACCEPT_DIFFERENCE": "1"}) == ABORTED
    assert "it has no model.4.weight" in read(out)
    assert "start again" in read(out)
    assert list(directory.glob("loop-1/snapshot_*"))


@pytest.mark.proof
def test_a_cut_or_damaged_file_never_gives_another_result(trial, tmp_path: Path, script: Path) -> None:
    assert trial(plain := tmp_path / "plain", script, resumes=False) == 0
    directory = leave_on_disk(trial, tmp_path / "out", script)
    whole = {path: path.read_bytes() for name in ("rank-0*", "record-*") for path in directory.rglob(name)}
    for seed in range(size(6, 300)):
        numbers = random.Random(seed)
        path, data = numbers.choice(sorted(whole.items()))
        at = numbers.randrange(len(data))
        damaged = data[:at] + (bytes([data[at] ^ 1 << numbers.randrange(8)]) + data[at + 1 :] if seed % 2 else b"")
        shutil.copytree(tmp_path / "out", out := tmp_path / str(seed))
        (out / path.relative_to(tmp_path / "out")).write_bytes(damaged)
        if trial(out, script) == 0:
            assert read(out, "result") == read(plain, "result"), seed
        else:
            assert "to start again" in read(out), read(out)


def test_a_script_that_ends_with_an_error_keeps_its_state(trial, tmp_path: Path, script: Path) -> None:
    script.write_text(SCRIPT.replace("finish(model, total)", "raise SystemExit(2)"))
    assert trial(tmp_path / "out", script) == 2
    assert list(tmp_path.glob("out/_seamark-*/record-*.jsonl"))


def test_an_error_in_the_header_of_a_loop_shows_no_frame_of_seamark(trial, tmp_path: Path, script: Path) -> None:
    script.write_text(SCRIPT.replace("range(4):", "range(4) if epoch < 2 else None:"))
    assert trial(tmp_path / "run", script) == 1
    shown = read(tmp_path / "run").partition('train.py", line 7')[2]
    assert "TypeError: 'NoneType' object is not iterable" in shown
    assert "/_auto/" not in shown


def test_a_traceback_is_that_of_the_plain_script_and_no_pyc_has_hooks(trial, tmp_path: Path, script: Path) -> None:
    (tmp_path / "broken.py").write_text(
        "import torch\n\ndef run(step):\n"
        "    for batch in torch.utils.data.DataLoader([1.0, 2.0], collate_fn=lambda rows: 1 / (2 - rows[0])):\n"
        "        step(batch)\n"
    )
    script.write_text(SCRIPT.replace("finish(model, total)", "import broken, sys\nbroken.run(float)"))
    shown = []
    for resumes in (True, False):
        out = tmp_path / str(resumes)
        assert trial(out, script, resumes=resumes) == 1
        shown.append(read(out).partition('train.py", line 10')[2])
    assert "ZeroDivisionError" in shown[0]
    assert shown[0] == shown[1]
    assert not any(b"__seamark__" in path.read_bytes() for path in tmp_path.rglob("*.pyc"))


AT_THE_BEGIN = {
    "torch.save": "torch.save(model.state_dict(), f=f'{epoch}.kept')",
    "safetensors": "from safetensors.torch import save_file; save_file(model.state_dict(), f'{epoch}.kept')",
}


@pytest.mark.parametrize("saves", AT_THE_BEGIN)
def test_a_checkpoint_of_the_begin_of_an_epoch_gets_no_later_weights(trial, tmp_path, script, saves) -> None:
    script.write_text(SCRIPT.replace("    for step", f"    {AT_THE_BEGIN[saves]}\n    for step"))
    out = tmp_path / "out"
    assert trial(out, script, kill_at=14) == KILLED
    before = (out / "1.kept").read_bytes()
    assert (trial(out, script), (out / "1.kept").read_bytes(), notes(out)) == (0, before, [])


@pytest.mark.parametrize(
    ("make", "remove"), [("Path(path).touch()", "os.remove"), ("os.makedirs(path, exist_ok=True)", "shutil.rmtree")]
)
def test_a_repeated_step_may_remove_an_old_checkpoint_again(trial, tmp_path, script, make, remove) -> None:
    rotation = f"""\
    path = f'saved{{epoch}}'
    {make}
    epoch and {remove}(f'saved{{epoch - 1}}')
    if epoch == 1 and not os.path.exists('killed'):
        os.mkdir('killed'), os.kill(os.getpid(), 9)
"""
    imports = "import os, shutil\nfrom pathlib import Path\n"
    script.write_text(imports + SCRIPT.replace("finish(model,", rotation + "finish(model,"))
    assert [trial(out := tmp_path / "out", script), trial(out, script)] == [KILLED, 0], read(out)
    assert [path.name for path in out.glob("saved*")] == ["saved2"]


@pytest.mark.parametrize("is_in_function", [False, True])
def test_a_loader_of_the_hardest_samples_is_that_of_the_first_time(trial, tmp_path, script, is_in_function) -> None:
    body = """\
model, optimizer = build()
rows = torch.randn(64, 4)
for epoch in range(3):
    hardest = model(rows).square().mean(1).topk(16).indices.tolist()
    loader = DataLoader(Subset(rows, hardest), 4, shuffle=True)
    for batch in loader:
        update(optimizer, model(batch).square().mean())
finish(model)
"""
    imports = "import torch\nfrom torch.utils.data import *\nfrom parts import build, finish, update\n"
    script.write_text(imports + (f"def main():\n{textwrap.indent(body, '    ')}main()" if is_in_function else body))
    assert [trial(out := tmp_path / "out", script, kill_at=14), trial(out, script)] == [KILLED, 0]
    assert trial(tmp_path / "plain", script, resumes=False) == 0
    assert (read(out, "result"), notes(out)) == (read(tmp_path / "plain", "result"), [])


LOGS = {
    "opened again now and then": """\
with open("log0", "w") as log:
    log.write("header\\n")
for step in range(12):
    update(optimizer, model(torch.randn(4, 4)).square().mean())
    if step % 10 == 0:
        with open("log0", "a") as log:
            print(step, file=log)
""",
    "one for each training": """\
for fold in range(2):
    model, optimizer = build()
    with open(f"log{fold}", "w") as log:
        log.write("header\\n")
        for step in range(4 + 4 * fold):
            print(update(optimizer, model(torch.randn(4, 4)).square().mean()), file=log)
        log.write("end\\n")
""",
}


@pytest.mark.parametrize("kind", LOGS)
def test_a_log_that_is_closed_at_the_faults_has_each_line_once(trial, tmp_path: Path, script: Path, kind: str) -> None:
    script.write_text(SCRIPT.partition("total")[0] + LOGS[kind])
    out, plain = tmp_path / "out", tmp_path / "plain"
    assert trial(plain, script, resumes=False) == 0
    assert [trial(out, script, kill_at=moment) for moment in (13, 7, 0)] == [KILLED, KILLED, 0]
    logs = [{path.name: path.read_text() for path in place.glob("log*")} for place in (out, plain)]
    assert (logs[0], notes(out)) == (logs[1], [])


def test_a_log_that_the_restored_step_does_not_know_is_cut_too(trial, tmp_path: Path, script: Path) -> None:
    script.write_text(SCRIPT.partition("total")[0] + LOGS["opened again now and then"].replace("% 10 == 0", "== 7"))
    directory = leave_on_disk(trial, out := tmp_path / "out", script)
    shutil.copytree(directory / "loop-1", tmp_path / "older")
    assert (trial(out, script, kill_at=11), trial(out, script, ends_job=True)) == (KILLED, 0)
    shutil.rmtree(directory / "loop-1")
    (tmp_path / "older").rename(directory / "loop-1")
    assert trial(out, script) == 0
    assert read(out, "log0") == "header\n7\n"


def test_the_log_of_the_script_and_a_late_generator_get_no_notes(trial, tmp_path: Path, script: Path) -> None:
    begin = "import logging\nlogging.basicConfig(filename='log', filemode='w')\nheld_out = (n for n in range(9))\n"
    script.write_text(begin + SCRIPT.replace("finish(model,", "    logging.warning(next(held_out))\nfinish(model,"))
    assert [trial(out := tmp_path / "out", script, kill_at=20), trial(out, script)] == [KILLED, 0]
    assert (read(out, "log").split(), notes(out)) == ([f"WARNING:root:{number}" for number in range(3)], [])


@pytest.mark.parametrize(
    ("before", "in_loop"),
    [("logging.basicConfig(filename='log'); logging.warning('begins')", "pass"), ("", "tempfile.gettempdir()")],
)
def test_the_first_search_for_the_temporary_directory_may_come_late(trial, tmp_path, script, before, in_loop) -> None:
    begin = f"import logging, tempfile\nfrom parts import build\nbuild()\ntempfile.tempdir = None\n{before}\n"
    script.write_text(begin + SCRIPT.replace("finish(model,", f"    {in_loop}\nfinish(model,"))
    assert [trial(out := tmp_path / "out", script, kill_at=20), trial(out, script)] == [KILLED, 0]


def test_a_step_that_is_repeated_because_it_was_bad_may_differ(trial, tmp_path: Path, script: Path) -> None:
    nan = "if epoch == 1 and not os.path.exists('done'): os.mkdir('done'); scale = float('nan')"
    step = SCRIPT.replace("        total +=", f"        scale = 1.0\n        {nan}\n        total +=")
    script.write_text("import os\n" + step.replace(".mean())", ".mean() * scale)"))
    assert [trial(out := tmp_path / "out", script), trial(out, script)] == [1, 0]
    assert "but not when it was computed again" in read(out)
    assert "not checked, because a bad step is computed again" in read(out)


@pytest.mark.parametrize(
    ("variables", "is_found"),
    [
        ({}, True),
        ({"SEAMARK_IGNORED_FILES": "mine/*.py"}, False),
        ({"SEAMARK_OWN_PACKAGES": "other,mine"}, True),
        ({"SEAMARK_OWN_PACKAGES": "mine", "SEAMARK_IGNORED_FILES": "mine/*.py"}, False),
    ],
)
def test_an_installed_package_is_rewritten_unless_it_is_ignored(trial, tmp_path, script, variables, is_found) -> None:
    os.makedirs(package := tmp_path / "site-packages/mine")
    (package / "__init__.py").write_text(SCRIPT)
    script.write_text(f"import sys\nsys.path.append({str(package.parent)!r})\nimport mine\n")
    assert trial(tmp_path / "out", script, variables=variables) == 0
    assert ("attached to the loop at mine/__init__.py:7" in read(tmp_path / "out")) == is_found
    assert ("has found no training" in read(tmp_path / "out")) != is_found


def test_a_restore_names_an_object_that_has_not_taken_its_state(trial, tmp_path: Path, script: Path) -> None:
    forgetful = "optimizer.register_load_state_dict_post_hook(lambda loaded: loaded.state.clear())\ntotal = 0.0"
    script.write_text(SCRIPT.replace("total = 0.0", forgetful))
    assert [trial(tmp_path, script, kill_at=13), trial(tmp_path, script)] == [KILLED, 0]
    assert "Not restored: optimizer" in read(tmp_path)


@pytest.mark.proof
@pytest.mark.parametrize(
    "function",
    cases(
        [
            "_state.variables.variables.Variables.packed",
            "_state.tracked_state.TrackedState.moment",
            "_engine.pacing.Pacing.plan",
            "_engine.resume_check.recorder.Recorder._digests",
        ]
    ),
)
def test_a_bug_in_a_hook_gives_one_warning_and_the_plain_result(trial, tmp_path, script, function) -> None:
    assert trial(plain := tmp_path / "plain", script, resumes=False) == 0
    bug = f"    if epoch == 1 and not os.path.exists('mended'): seamark.{function} = None\n    for step"
    script.write_text("import os, seamark\n" + SCRIPT.replace("    for step", bug))
    assert trial(out := tmp_path / "out", script) == 0, read(out)
    assert read(out).count("has had an internal error") == read(out).count("Traceback") == 1
    killed = tmp_path / "killed"
    assert trial(killed, script, kill_at=21) == KILLED
    (killed / "mended").touch()
    assert trial(killed, script) == 0
    assert "restored from the snapshot" in read(killed)
    assert read(out, "result") == read(killed, "result") == read(plain, "result")


def test_a_loop_that_updates_without_the_optimizer_is_named(trial, tmp_path: Path, script: Path) -> None:
    script.write_text(SCRIPT + "for replay in range(70):\n    model[0].weight.data.mul_(0.99)\n")
    assert trial(tmp_path, script) == 0
    assert "the loop at train.py:10 changes the weights without" in read(tmp_path)


def test_outdated_outputs_of_a_cuda_graph_are_not_read(trial, tmp_path: Path, script: Path) -> None:
    """The script sets torch's own mark, because no graph runs on a CPU."""
    expire = """\
        model.last = model[0].bias.grad = torch.ones_like(model[0].bias)
        torch._C._set_storage_data_ptr_access_error_msg(model.last.untyped_storage()._cdata, "overwritten")
"""
    text = SCRIPT.replace("        total +=", "        model.zero_grad()\n        total +=")
    script.write_text(text.replace("finish(model,", expire + "finish(model,"))
    assert (trial(tmp_path, script), notes(tmp_path)) == (0, [])


def check_same_after_kill(trial, home: Path, script: Path, kill_at: int) -> None:
    assert trial(plain := home / "plain", script, resumes=False) == 0, read(plain)
    assert [trial(out := home / "out", script, kill_at=kill_at), trial(out, script)] == [KILLED, 0], read(out)
    assert (read(out, "result"), notes(out)) == (read(plain, "result"), [])


def test_a_persistent_worker_gets_back_the_epoch_of_its_stream(trial, tmp_path: Path, script: Path) -> None:
    stream = """
class Stream(torch.utils.data.IterableDataset):
    def __init__(self):
        self.epoch = -1
    def __iter__(self):
        self.epoch += 1
        yield from torch.randn(16, 4, generator=torch.Generator().manual_seed(self.epoch))
loader = torch.utils.data.DataLoader(Stream(), 4, num_workers=1, persistent_workers=True)
total = 0.0"""
    text = SCRIPT.replace("step in range(4)", "batch in loader").replace("torch.randn(4, 4)", "batch")
    script.write_text(text.replace("total = 0.0", stream))
    check_same_after_kill(trial, tmp_path, script, 21)


def test_a_rename_brings_no_later_weights_into_a_checkpoint(trial, tmp_path: Path, script: Path) -> None:
    save = "    torch.save(model[0].bias, 'new'); os.replace('new', 'last.pt')\n    for step"
    script.write_text("import os\n" + SCRIPT.replace("    for step", save).replace("total)", "torch.load('last.pt'))"))
    check_same_after_kill(trial, tmp_path, script, 21)


def test_a_while_loop_resumes_in_an_epoch_that_its_checkpoint_has_passed(trial, tmp_path: Path, script: Path) -> None:
    head = "epoch = 3 * os.path.exists('done')\nwhile epoch < 3:\n    epoch += 1; os.makedirs('done', exist_ok=True)"
    script.write_text("import os\n" + SCRIPT.replace("for epoch in range(3):", head))
    check_same_after_kill(trial, tmp_path, script, 5)


def test_an_own_checkpoint_before_the_first_snapshot_is_not_loaded(trial, tmp_path: Path, script: Path) -> None:
    load = "if os.path.exists('last.pt'): model.load_state_dict(torch.load('last.pt'))\ntotal = 0.0"
    save = "        torch.save(model.state_dict(), 'last.pt'); torch.no_grad()(model)(torch.ones(4, 4))\nfinish(model,"
    script.write_text("import os\n" + SCRIPT.replace("total = 0.0", load).replace("finish(model,", save))
    check_same_after_kill(trial, tmp_path, script, 3)


def test_a_new_object_that_shares_its_attributes_still_does(trial, tmp_path: Path, script: Path) -> None:
    shared = "class Shared:\n    def __init__(self, known={'n': 0}): self.__dict__ = known\nfirst = Shared()\n"
    use = "        later = later if epoch else Shared(); later.n += 1\nfinish(model, first.n,"
    script.write_text(shared + SCRIPT.replace("finish(model,", use))
    check_same_after_kill(trial, tmp_path, script, 13)


WITH_DILL = """\
import dill, marshal, types, zlib

# The reducer of dill 0.4.1 reads co_lnotab, which Python 3.15 lacks. Version 2 of marshal ignores reference counts.
@dill.register(types.CodeType)
def save_code(pickler, code):
    pickler.save_reduce(marshal.loads, (marshal.dumps(code, 2),), obj=code)

def prepare(rows):
    for row in rows:
        row.sort()
"""


def test_dill_pickles_a_function_as_without_the_flag(trial, tmp_path: Path, script: Path) -> None:
    script.write_text(WITH_DILL + SCRIPT.replace("total)", "zlib.crc32(dill.dumps(prepare, recurse=True)))"))
    check_same_after_kill(trial, tmp_path, script, 13)


def test_equal_bytes_of_two_dtypes_are_saved(trial, tmp_path: Path, script: Path) -> None:
    zeros = "model.register_buffer('a', torch.zeros(2)); model.register_buffer('b', torch.tensor(0))\ntotal = 0.0"
    script.write_text(SCRIPT.replace("total = 0.0", zeros))
    assert trial(tmp_path, script, variables={"SEAMARK_SAVE_EVERY": "0"}) == 0
    assert "not saved" not in read(tmp_path)


def test_a_log_begins_again_with_its_training(trial, tmp_path: Path, script: Path) -> None:
    line = "        print(step, file=log, flush=True)\nfinish(model"
    script.write_text("log = open('log', 'w')\n" + SCRIPT.replace("finish(model", line))
    shutil.rmtree(leave_on_disk(trial, out := tmp_path / "out", script) / "loop-1")
    assert (trial(out, script), read(out, "log")) == (0, "0\n1\n2\n3\n" * 3)


FROZEN = """
base = torch.nn.Embedding(1 << 20, 4).requires_grad_(False)
base.register_buffer("codes", torch.randint(16, (1 << 18,)))
base.late = torch.nn.Parameter(torch.zeros(4), requires_grad=False)
total = 0.0"""
WITH_FROZEN = SCRIPT.replace("total = 0.0", FROZEN).replace("torch.randn(4, 4)", "base.weight[:4] + base.late")


def test_frozen_weights_are_in_no_snapshot_until_they_change(trial, tmp_path: Path, script: Path) -> None:
    script.write_text(WITH_FROZEN.replace("finish(model,", "    base.late.data.add_(1)\nfinish(model,"))
    assert trial(plain := tmp_path / "plain", script, resumes=False) == 0
    directory = leave_on_disk(trial, out := tmp_path / "out", script)
    assert 0 < sum(path.stat().st_size for path in directory.rglob("rank-0.share")) < 200_000
    assert [trial(out, script, kill_at=9), trial(out, script)] == [KILLED, 0]
    assert read(out, "result") == read(plain, "result")


@pytest.mark.parametrize(("keeps", "code"), [("", ABORTED), ("1", 0)])
def test_other_frozen_weights_are_refused_unless_they_are_kept(trial, tmp_path, script, keeps, code) -> None:
    script.write_text(WITH_FROZEN.replace("base = ", "torch.seed()\nbase = "))
    variables = {"SEAMARK_KEEP_FROZEN": keeps}
    assert [trial(tmp_path, script, kill_at=moment, variables=variables) for moment in (13, 0)] == [KILLED, code]
    assert ("start again with SEAMARK_KEEP_FROZEN=1" in read(tmp_path)) == bool(code)


@pytest.mark.parametrize(
    ("changed", "factor", "left_out", "code", "is_named"),
    [
        ("table", "1.00001", "", 0, False),
        ("weight", "1.0000002", "", 0, True),
        ("weight", "1.0001", "", ABORTED, False),
        ("weight", "1.0001", "base.weight", 0, False),
    ],
)
def test_only_other_last_bits_are_accepted(trial, tmp_path, script, changed, factor, left_out, code, is_named) -> None:
    table = 'base.register_buffer("table", torch.arange(1 << 16).sin())\nbase.late ='
    # The script stays the same, because an edit that changes the initial weights is another experiment.
    differs = f"import os\nif os.path.exists('.other-host'): base.{changed}.data *= {factor}\nbase.late ="
    script.write_text(WITH_FROZEN.replace("base.late =", table).replace("base.late =", differs))
    assert trial(tmp_path, script, kill_at=13) == KILLED
    (tmp_path / ".other-host").touch()
    assert trial(tmp_path, script, variables={"SEAMARK_LEAVE_OUT": left_out}) == code
    assert (f"frozen base.{changed} as the script has just computed it" in read(tmp_path)) == is_named


@pytest.mark.parametrize("order", ["sampler=sampler", "shuffle=True, generator=generator"])
def test_an_iterator_from_the_set_up_keeps_its_order(trial, tmp_path: Path, script: Path, order: str) -> None:
    begin = f"""generator = torch.Generator()
sampler = torch.utils.data.DistributedSampler(rows := torch.randn(48, 4), 1, 0)
batches, total = iter(torch.utils.data.DataLoader(rows, 4, {order})), 0.0"""
    text = SCRIPT.replace("torch.randn(4, 4)", "next(batches)").replace("total = 0.0", begin)
    script.write_text(text.replace("    for step", "    sampler.set_epoch(epoch); generator.device\n    for step"))
    check_same_after_kill(trial, tmp_path, script, 13)


def test_a_variable_that_only_a_function_of_the_loop_reads_is_restored(trial, tmp_path: Path, script: Path) -> None:
    function = "        def scaled(loss): return scale * loss\n        total += update(optimizer, scaled(1) *"
    text = SCRIPT.replace("        total += update(optimizer,", function).replace("finish(m", "    scale = 2\nfinish(m")
    script.write_text("scale = 1\n" + text)
    check_same_after_kill(trial, tmp_path, script, 13)


def test_a_hook_that_uses_autograd_does_not_split_a_step(trial, tmp_path: Path, script: Path) -> None:
    loop = """both = [optimizer, torch.optim.SGD(model.parameters())]
optimizer.register_step_pre_hook(lambda *_: torch.autograd.graph.get_gradient_edge(model[0].bias) and None)
for step in range(3):
    model(torch.randn(4, 4)).sum().backward()
    for number in range(2):
        both[number].step()
"""
    script.write_text(SCRIPT.partition("total")[0] + loop)
    assert trial(tmp_path, script, kill_at=7) == KILLED
    assert trial(tmp_path, script) == 0
    assert "step 2: restored" in read(tmp_path)


LAZY_NOISE = """
import threading

class Clips(torch.utils.data.Dataset):
    def __init__(self):
        self.lock = threading.Lock()

    def __len__(self):
        return 1000

    def __getitem__(self, index):
        with self.lock:
            return torch.ones(4)

class Noise:
    def draw(self):
        if not hasattr(self, "loader"):
            self.loader = torch.utils.data.DataLoader(Clips(), batch_size=4)
            self.batches = iter(self.loader)
        return next(self.batches)

noise, total = Noise(), 0.0"""


def test_a_loader_that_cannot_be_restored_whole_is_made_again(trial, tmp_path: Path, script: Path) -> None:
    script.write_text(SCRIPT.replace("total = 0.0", LAZY_NOISE).replace("torch.randn(4, 4)", "noise.draw()"))
    assert [trial(tmp_path, script, kill_at=13), trial(tmp_path, script)] == [KILLED, 0]
