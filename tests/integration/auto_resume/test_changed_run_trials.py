"""The user changes a run and continues it, with the same command or from a parent. One rank, without daemons."""

import json
import re
import shutil

import pytest
import torch

from seamark._storage.catalog import steps_in, trainings_in
from support.proofs import cases
from support.trials import ABORTED, IMPORTS, KILLED, read

SCRIPT = f"""\
import torch
from parts import build, finish, update
from torch.optim.lr_scheduler import *
{IMPORTS}
c = json.loads(Path("config.json").read_text())
model, _ = build()
optimizer = torch.optim.AdamW(model.parameters(), lr=c["lr"], weight_decay=c["decay"])
schedule, total, start = eval(c["schedule"]), c["total"], 0
os.makedirs(c["out"], exist_ok=True)
if c["load"]:
    model.load_state_dict(torch.load(max(glob.glob("out/*.pt"), default="") if c["load"] == "newest" else c["load"]))
log = open(c["out"] + "/log.csv", "w")
print("step,rate", file=log)

def train(epoch, gain):
    name = c["out"] + "/" + "table.csv"
    loss = first = model(torch.ones(2, 4)).sum().item()
    for step in range(4 * epoch, 4 * epoch + 4):
        print(step, optimizer.param_groups[0]["lr"], sep=",", file=log)
        loss = update(optimizer, gain * model(torch.randn(4, 4)).square().mean())
        schedule and (schedule.step(1.0) if isinstance(schedule, ReduceLROnPlateau) else schedule.step())
        with open(name, "a") as table:
            print(step, loss, first, sep=",", file=table)
    return loss

for epoch in range(c["epochs"]):
    last = train(epoch, c["gain"])
    total += last
    torch.save(model.state_dict(), f"{{c['out']}}/{{epoch}}.pt")
    if epoch + 1 == c["stop"]:
        break
log.close()
finish(model, total)
"""
USUAL = {"lr": 0.02, "decay": 0.01, "schedule": "None", "total": 0.0, "out": "out", "epochs": 3, "gain": 1.0}


class Home:
    def __init__(self, trial, script, path):
        self._trial, self.script, self.path = trial, script, path
        path.mkdir()

    def run(self, *arguments, options=None, kill_at=0, resumes=True, **config):
        """Runs the script, and returns its exit code. A killed job saves its newest snapshot."""
        (self.path / "config.json").write_text(json.dumps(USUAL | {"load": "", "stop": 0} | config))
        (self.path / "terminal").unlink(missing_ok=True)
        variables = {f"SEAMARK_{name}": str(value) for name, value in (options or {}).items()}
        code = self._trial(self.path, self.script, *arguments, variables=variables, kill_at=kill_at, resumes=resumes)
        text = self.text
        self._trial(self.path, self.script, ends_job=True)
        (self.path / "terminal").write_text(text)
        return code

    def child(self, step=None, options=None, **config):
        options = {"RESUME_FROM": self.path, **({"PARENT_STEP": step} if step else {}), **(options or {})}
        return self.run(options=options, **config)

    def files(self, pattern):
        paths = (path for place in self.path.glob(pattern) for path in place.rglob("*") if path.is_file())
        return {path.relative_to(self.path): path.read_bytes() for path in paths}

    def saved_step(self):
        return max(each.step for place in trainings_in(str(self.path)) for each in steps_in(place))

    def rates(self):
        return [float(line.partition(",")[2]) for line in read(self.path, "out/log.csv").split()[1:]]

    @property
    def text(self):
        return read(self.path)


@pytest.fixture
def home(trial, script, tmp_path):
    script.write_text(SCRIPT)
    return Home(trial, script, tmp_path / "run")


@pytest.fixture
def plain(trial, script, tmp_path):
    return Home(trial, script, tmp_path / "plain")


def same_results(*homes):
    return (
        len({tuple(read(each.path, name) for name in ("result", "out/log.csv", "out/table.csv")) for each in homes})
        == 1
    )


KEPT, IN_SECOND_EPOCH, IN_THIRD_EPOCH = {"KEEP_FINISHED": 1}, 14, 22


@pytest.mark.parametrize(("parent", "step"), [({"epochs": 2}, 8), ({"stop": 2}, 7)], ids=["used up", "break"])
def test_a_finished_run_trains_longer(home, plain, parent, step):
    assert home.run(options=KEPT, **parent) == 0
    assert all(each.loss for place in trainings_in(str(home.path)) for each in steps_in(place))
    checkpoints, outputs = home.files("_seamark-*"), home.files("out")
    assert home.child(epochs=4, kill_at=7) == KILLED, home.text
    assert f"this run starts from step {step} of _seamark-" in home.text
    assert [home.child(epochs=4), plain.run(epochs=4, resumes=False)] == [0, 0], home.text
    assert "this run starts" not in home.text
    assert same_results(home, plain)
    assert home.files("_seamark-*") == checkpoints
    copies = {path.relative_to(path.parts[0]): data for path, data in home.files("_seamark.parent-*").items()}
    assert outputs.items() <= (home.files("out") | copies).items()


@pytest.mark.proof
@pytest.mark.parametrize(
    ("before", "after"),
    cases(
        [
            ({}, {"lr": 0.002}),
            ({"schedule": "StepLR(optimizer, 2)"}, {"schedule": "StepLR(optimizer, 2)", "lr": 0.5}),
            ({"schedule": "OneCycleLR(optimizer, 0.1, 13)"}, {"schedule": "OneCycleLR(optimizer, 0.1, 30)"}),
            (
                {"schedule": "LambdaLR(optimizer, lambda n: 1 - n / 20)"},
                {"schedule": "LambdaLR(optimizer, lambda n: 1 - n / 40)"},
            ),
            *(
                tuple({"schedule": text.format(length)} for length in (9, 20))
                for text in (
                    "SequentialLR(optimizer, [LinearLR(optimizer), CosineAnnealingLR(optimizer, {})], [3])",
                    "ChainedScheduler([LinearLR(optimizer), CosineAnnealingLR(optimizer, {})])",
                    "MultiStepLR(optimizer, [{} // 2])",
                )
            ),
            tuple({"schedule": "ReduceLROnPlateau(optimizer, patience=2)", "lr": rate} for rate in (0.02, 0.04)),
        ]
    ),
)
def test_a_new_schedule_applies_at_the_saved_step(home, plain, before, after):
    assert home.run(kill_at=IN_SECOND_EPOCH, **before) == KILLED
    first = home.rates()[: home.saved_step()]
    assert [home.child(**after), plain.run(resumes=False, **after)] == [0, 0], home.text
    assert home.rates() == pytest.approx([*first, *plain.rates()[len(first) :]], rel=1e-12)
    assert "the rate of optimizer at this step" in home.text


def test_a_parent_with_the_same_settings_gives_the_same_result_in_another_directory(home, plain):
    schedule = "LambdaLR(optimizer, lambda n: 0.9**n)"
    assert home.run(kill_at=IN_SECOND_EPOCH + 1, schedule=schedule) == KILLED
    outputs = home.files("out")
    assert [home.child(out="out2", schedule=schedule), plain.run(resumes=False, schedule=schedule)] == [0, 0]
    assert (read(home.path, "result"), home.files("out")) == (read(plain.path, "result"), outputs)
    assert re.search(r"Changed: config.json(; name \(.*\))?\n", home.text)
    assert not home.files("_seamark.parent-*")


@pytest.mark.parametrize(("gain", "rest"), [(3.0, ". Changed: config.json"), (1.0, "")], ids=["kept", "undone"])
def test_a_child_names_the_edits_since_the_checkpoint_and_not_since_a_refused_job(home, gain, rest):
    assert home.run(kill_at=IN_SECOND_EPOCH + 1) == KILLED
    assert home.run(gain=3.0) == ABORTED, home.text
    assert "Changed since the state was saved: config.json" in home.text
    assert home.child(gain=gain) == 0, home.text
    assert re.search(r"this run starts from step \d+ of _seamark-\w+([^;\n]*)", home.text)[1] == rest


def test_a_log_that_a_sibling_has_changed_gets_the_lines_of_the_parent_back(home):
    assert home.run(options=KEPT, epochs=1) == 0
    (first,) = home.path.glob("_seamark-*")
    assert home.child(options=KEPT, epochs=2) == 0
    (second,) = set(home.path.glob("_seamark-*")) - {first}
    assert home.child(4, {"RESUME_FROM": first}, epochs=2, lr=0.00125) == 0
    assert home.child(options={"RESUME_FROM": second}) == 0
    assert home.rates() == [0.02] * 12
    assert any(b"0.00125" in data for data in home.files("_seamark.parent-*").values())


def test_a_log_that_another_job_has_rewritten_is_named(home):
    assert [home.run(options=KEPT, epochs=1), home.run(resumes=False, lr=0.125), home.child()] == [0, 0, 0]
    assert "out/log.csv is continued, but it no longer has the lines that the parent wrote" in home.text


def test_a_new_weight_decay_and_a_new_initial_number_win(home):
    assert home.run(kill_at=IN_SECOND_EPOCH) == KILLED
    assert home.child(decay=0.5, total=100.0) == 0
    assert "optimizer weight_decay (0.01 before, 0.5 now); total (0.0 before, 100.0 now)" in home.text
    assert float(read(home.path, "result").split()[-1]) > 100


def test_an_earlier_step_and_skipped_steps_get_past_a_spike(home, tmp_path):
    assert home.run(kill_at=IN_SECOND_EPOCH) == KILLED
    (place,) = trainings_in(str(home.path))
    saved = max(steps_in(place), key=lambda each: each.step)
    earlier = shutil.copytree(place, tmp_path / "earlier")
    assert home.run(kill_at=10) == KILLED
    shutil.copytree(earlier, place, dirs_exist_ok=True)
    assert home.saved_step() > saved.step
    losses = [float(line.split(",")[1]) for line in read(home.path, "out/table.csv").split()]
    assert saved.loss == losses[saved.loss_step]
    assert home.child(saved.step, {"SKIP_STEPS": "8:10,10:12"}) == 0, home.text
    assert "--skip-steps leaves out the updates of the steps 8 to 9" in home.text
    assert len(read(home.path, "out/table.csv").split()) == 12
    weights = [torch.load(home.path / f"out/{epoch}.pt")["0.weight"] for epoch in range(3)]
    assert [torch.equal(*pair) for pair in (weights[:2], weights[1:])] == [False, True]


@pytest.mark.parametrize(
    ("options", "edit", "words"),
    [
        ({"RESUME_FROM": "/nowhere"}, "", "is not a directory"),
        ({"RESUME_FROM": "out"}, "", "has no checkpoint of a run"),
        ({"PARENT_STEP": 50}, "", "Choose one of these steps: "),
        ({}, "model[3] = torch.nn.Linear(8, 5)", "had the shape"),
    ],
)
def test_a_wrong_parent_is_refused_and_changes_nothing(home, options, edit, words):
    assert home.run(kill_at=IN_SECOND_EPOCH) == KILLED
    before = home.files("out") | home.files("_seamark-*")
    home.script.write_text(SCRIPT.replace("\noptimizer =", f"\n{edit}\noptimizer ="))
    assert home.child(options=options) == ABORTED
    assert words in home.text
    assert before.items() <= (home.files("out") | home.files("_seamark-*")).items()


def test_several_runs_in_the_place_are_listed(home):
    assert [home.run(each, kill_at=IN_SECOND_EPOCH) for each in "ab"] == [KILLED] * 2
    assert re.search(r"starts from step 0\. The same script has left a state in _seamark-\w{8},", home.text)
    assert home.child() == ABORTED
    assert len(re.findall(r"_seamark-\w{8} \(step \d\)", home.text)) == 2


def test_edited_constants_stay_and_results_of_earlier_weights_are_restored(home):
    assert home.run(kill_at=IN_SECOND_EPOCH) == KILLED
    home.script.write_text(SCRIPT.replace("table.csv", "mended.csv"))
    # The second start finds the sources of the first, but a snapshot from before the edit.
    assert [home.run(gain=0.0, kill_at=1), home.run(gain=0.0, options={"ACCEPT_DIFFERENCE": 1})] == [KILLED, 0]
    # Whether the job can go back a step for its edit depends on what was stored at the kill.
    step = int(re.findall(r"differs from step (\d+) on", home.text)[-1])
    assert step in (IN_SECOND_EPOCH // 2 - 2, IN_SECOND_EPOCH // 2 - 1)
    rows = [line.split(",") for name in ("table", "mended") for line in read(home.path, f"out/{name}.csv").split()]
    assert [float(loss) == 0 for _, loss, _ in rows] == [False] * step + [True] * (12 - step)
    assert len({first for _, _, first in rows[4:8]}) == 1


@pytest.mark.parametrize("load", ["out/0.pt", "out/1.pt"])
def test_a_checkpoint_that_an_edit_names_is_not_hidden(home, load):
    assert home.run(kill_at=IN_THIRD_EPOCH) == KILLED
    is_older = load == "out/0.pt"
    assert home.run(load=load, kill_at=3) == (ABORTED if is_older else KILLED)
    assert re.search(f"the edited script loads {load}.*, run the command with --from-scratch\n", home.text)
    assert home.run(load=load, options={"ACCEPT_DIFFERENCE": 1} if is_older else {}) == 0, home.text
    assert len(home.rates()) == 12


@pytest.mark.parametrize("is_edited", [False, True])
def test_deleted_later_checkpoints_are_named(home, is_edited):
    home.script.write_text(SCRIPT.replace('if c["load"]:', 'if glob.glob("out/*.pt"):'))
    assert home.run(kill_at=IN_THIRD_EPOCH, load="newest") == KILLED
    (home.path / "out/1.pt").unlink()
    assert home.run(load="newest", epochs=3 + is_edited) == ABORTED * is_edited
    assert re.search(r"latest checkpoints are gone \(out/1.pt\).*--from-scratch\n", home.text)
