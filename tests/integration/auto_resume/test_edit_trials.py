"""An edit between two jobs is judged by a whole step, however the first job has ended. One rank, without daemons."""

import re

import pytest

from support.proofs import cases
from support.trials import ABORTED, IMPORTS, KILLED, read

SCRIPT = f"""\
import copy, random, torch
from parts import finish
{IMPORTS}
torch.manual_seed(5)
random.seed(5)
model = torch.nn.Sequential(torch.nn.Linear(3, 5), torch.nn.Tanh(), torch.nn.Linear(5, 2))
# set-up
log = open("steps.log", "w", buffering=1)
for step in range(40):
    if step == 20 and os.path.exists("ending"):
        ending = Path("ending").read_text()
        assert ending != "crash"
        os.kill(os.getpid(), {{"SIGTERM": signal.SIGTERM, "kill": signal.SIGKILL}}[ending])
    model.zero_grad()
    rows = torch.randn(6, 3)
    # step
    print(step, file=log)
    with open("weights.csv", "a") as table:
        table.write(f"{{step}},{{model[0].weight.norm().item()}}\\n")
    Path(f"weights-{{step}}.txt").write_text(str(model[0].weight.tolist()))
finish(model)
"""
BACKWARD = "model(rows).square().mean().backward()"
SGD = "optimizer = torch.optim.SGD(model.parameters(), 0.05)"
WITH_SGD = f"{BACKWARD}; optimizer.step()"
EDITS = {
    "by hand": ("", f"{BACKWARD}\n    for p in model.parameters(): p.data -= 0.25 * p.grad"),
    "averaged model": (
        f"{SGD}; average = copy.deepcopy(model)",
        f"{WITH_SGD}\n    for a, p in zip(average.parameters(), model.parameters()): a.data.lerp_(p.data, 0.25)",
    ),
    "averaged dict": (
        f"{SGD}; average = {{name: p.detach().clone() for name, p in model.named_parameters()}}",
        f"{WITH_SGD}\n    for name, p in model.named_parameters(): average[name] = average[name].lerp(p.data, 0.25)",
    ),
    "clamp": (SGD, f"{WITH_SGD}; model[0].weight.data.clamp_(-0.25, 0.25)"),
    "closure": (
        "optimizer = torch.optim.LBFGS(model.parameters(), 0.01, max_iter=2)",
        "def closure(): model.zero_grad(); loss = (model(rows) - 0.25).square().mean(); loss.backward(); return loss\n"
        "    optimizer.step(closure)",
    ),
}
"""The setup and the step of each script. The edit changes 0.25."""
BACKWARD_PASSES = {"by hand": 1, "clamp": 1, "closure": 2}
CODES = {"SIGTERM": 143, "kill": KILLED, "crash": 1}


def end_first_job(trial, home, script, kind, ending, **options):
    set_up, step = EDITS[kind]
    script.write_text(SCRIPT.replace("# set-up", set_up).replace("# step", step))
    assert trial(home.with_name("plain"), script, resumes=False) == 0
    home.mkdir()
    (home / "ending").write_text(ending)
    # A crash is retried before the job ends.
    for _ in range(3 if ending == "crash" else 1):
        assert trial(home, script, **options) == CODES[ending], read(home)
    assert trial(home, script, ends_job=True) == 0
    if ending == "crash":
        # The user tries the same command again before fixing the script.
        assert [trial(home, script), trial(home, script, ends_job=True)] == [1, 0]
    (home / "ending").unlink()
    (home / "terminal").unlink()


def assert_equals_plain(home):
    assert not list(home.glob("*.before-step-*"))
    for name in ("result", "steps.log", "weights.csv", *(f"weights-{step}.txt" for step in range(40))):
        assert read(home, name) == read(home.with_name("plain"), name)


def saved_steps(home):
    names = (path.name for path in home.glob("_seamark-*/loop-1/**/*"))
    return {int(found[1]) for name in names if (found := re.match(r"(?:snapshot|step)_(\d+)", name))}


def resumed_step(home):
    return int(re.search(r"resumed from step (\d+)", read(home))[1])


@pytest.mark.proof
@pytest.mark.parametrize(
    ("kind", "ending", "rare"),
    cases(
        [
            ("by hand", "SIGTERM", False),
            ("by hand", "crash", False),
            ("averaged model", "SIGTERM", True),
            ("averaged model", "kill", False),
            ("averaged dict", "SIGTERM", False),
            ("clamp", "kill", False),
            ("closure", "crash", False),
        ]
    ),
)
def test_an_edit_that_acts_from_the_update_on_is_refused(trial, script, tmp_path, kind, ending, rare):
    home = tmp_path / "run"
    end_first_job(trial, home, script, kind, ending, rare=rare)
    original = script.read_text()
    steps = saved_steps(home)
    script.write_text(original.replace("0.25", "0.125"))
    for _ in range(2):
        assert trial(home, script) == ABORTED, read(home)
        assert trial(home, script, ends_job=True) == 0
    assert "after a change of" in read(home)
    assert saved_steps(home) == steps
    script.write_text(original)
    (home / "terminal").unlink()
    assert trial(home, script) == 0, read(home)
    assert resumed_step(home) == max(steps)
    assert_equals_plain(home)


@pytest.mark.proof
@pytest.mark.parametrize(
    ("kind", "ending"), cases([("by hand", "crash"), ("averaged dict", "SIGTERM"), ("closure", "kill")])
)
def test_a_harmless_edit_is_checked_and_repeats_few_steps(trial, script, tmp_path, kind, ending):
    home = tmp_path / "run"
    end_first_job(trial, home, script, kind, ending)
    script.write_text(script.read_text().replace("    print(", "    norms = [model[0].weight.grad * 2]\n    print("))
    assert trial(home, script) == 0, read(home)
    assert re.search(r"checked \d repeated steps?: identical\n", read(home)), read(home)
    assert resumed_step(home) >= 18
    assert_equals_plain(home)


@pytest.mark.proof
@pytest.mark.parametrize("kind", cases(["by hand", "clamp", "closure"]))
def test_without_an_edit_no_step_is_repeated_after_sigterm(trial, script, tmp_path, kind):
    home = tmp_path / "run"
    end_first_job(trial, home, script, kind, "SIGTERM")
    (home / "moments").unlink()
    finished = len(read(home, "steps.log").split())
    assert trial(home, script) == 0, read(home)
    assert "checked 1 repeated step: identical, up to its update" in read(home)
    assert read(home, "moments").count("b") <= BACKWARD_PASSES[kind] * (40 - finished)
    assert_equals_plain(home)
