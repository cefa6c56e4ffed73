"""The same command continues one experiment, and never mixes two. One rank, without daemons."""

import re
import shutil

import pytest

from support.trials import ABORTED, IMPORTS, KILLED, read

SCRIPT = f"""\
import numpy, random, torch
from parts import finish, update
from torch.utils.data import ConcatDataset, DataLoader, Dataset
{IMPORTS}
class Clips(Dataset):
    def __init__(self, root):
        self.root = root
        self.names = sorted(os.listdir(root))

    def __len__(self):
        return len(self.names)

    def __getitem__(self, index):
        return torch.from_numpy(numpy.fromfile(os.path.join(self.root, self.names[index]), "uint8")[:4]) / 255

torch.manual_seed(3)
random.seed(0)
scale = numpy.loadtxt("scales.tsv")[0]
loader = DataLoader(Clips("clips"), 2)
model = torch.nn.Linear(4, 4)
optimizer = torch.optim.SGD(model.parameters(), 0.1, weight_decay=float(os.environ.get("DECAY", "0")))
os.makedirs("out", exist_ok=True)
# set-up
for epoch in range(3):
    for rows in loader:
        update(optimizer, scale * model(rows).square().mean())
    torch.save(model.state_dict(), "out/last.pt")
finish(model)
"""
IN_SECOND_EPOCH = 14
CLOCK = "torch.manual_seed(time.time_ns() % 1000)"


def edit(path, old, new):
    assert old in path.read_text()
    path.write_text(path.read_text().replace(old, new))


def prepare(home):
    (home / "clips").mkdir(parents=True)
    (home / "scales.tsv").write_text("1\n2\n")
    for number in range(8):
        (home / f"clips/{number}.raw").write_bytes(bytes([30 * number]) * 5_000)
    return home


@pytest.fixture
def home(script, tmp_path):
    script.write_text(SCRIPT)
    return prepare(tmp_path / "run")


def stop(trial, home, script):
    assert trial(home, script, kill_at=IN_SECOND_EPOCH) == KILLED, read(home)
    assert trial(home, script, ends_job=True) == 0
    (home / "moments").unlink()
    (home / "terminal").unlink()


def has_resumed(home):
    return "resumed from step" in read(home) and read(home, "moments").count("u") < 12


@pytest.mark.parametrize(
    ("change", "variables", "words"),
    [
        (lambda home, script: None, {"DECAY": "0.5"}, r"weight_decay \(0.0 before, 0.5 now\), the .* DECAY"),
        (lambda home, script: edit(script, "seed(3)", "seed(4)"), {}, r"the seed \(3 before, 4 now\)"),
        (lambda home, script: edit(script, "# set-up", "model.weight.data *= 2"), {}, "the initial weights"),
        (lambda home, script: edit(home / "scales.tsv", "2", "3"), {}, "the data in scales.tsv"),
        (lambda home, script: (home / "clips/0.raw").write_bytes(b"x" * 5_000), {}, "the data in clips/0.raw"),
    ],
    ids=["variable", "seed", "weights", "table", "file of a data set"],
)
def test_another_experiment_is_refused_and_can_continue_as_a_child(trial, home, script, change, variables, words):
    stop(trial, home, script)
    change(home, script)
    for _ in range(2):
        assert trial(home, script, variables=variables) == ABORTED, read(home)
        assert trial(home, script, ends_job=True) == 0
    assert re.search(f"another experiment, because these differ: .*{words}", read(home))
    parent = re.search(r"add --resume-from (\S+)\. ", read(home))[1]
    assert trial(home, script, variables=variables | {"SEAMARK_RESUME_FROM": parent}) == 0, read(home)
    assert "this run starts from step" in read(home)


def test_another_batch_size_is_refused_before_it_replaces_the_state(trial, home, script, tmp_path):
    plain = prepare(tmp_path / "plain")
    edit(script, 'Clips("clips"), 2)', 'ConcatDataset([Clips("clips")] * 3), 2)')
    assert trial(plain, script, resumes=False) == 0
    stop(trial, home, script)
    edit(script, "* 3), 2)", "* 3), 1)")
    for _ in range(2):
        assert trial(home, script) == ABORTED, read(home)
        assert trial(home, script, ends_job=True) == 0
    assert "a step takes another number of samples (2 before, 1 now), after a change of" in read(home)
    edit(script, "* 3), 1)", "* 3), 2)")
    assert trial(home, script) == 0, read(home)
    assert read(home, "result") == read(plain, "result")


def test_a_job_that_has_lost_the_copies_of_its_code_does_not_run_an_edit(trial, home, script, tmp_path):
    variables = {"SEAMARK_KEPT_SOURCES": str(tmp_path / "kept")}
    assert trial(home, script, kill_at=IN_SECOND_EPOCH, variables=variables) == KILLED
    edit(script, "range(3)", "range(4)")
    assert trial(home, script, variables=variables) == ABORTED, read(home)
    assert "train.py changed while the job ran" in read(home)


def test_a_difference_can_be_accepted(trial, home, script):
    stop(trial, home, script)
    edit(home / "scales.tsv", "2", "3")
    assert trial(home, script, variables={"SEAMARK_ACCEPT_DIFFERENCE": "1"}) == 0, read(home)
    assert has_resumed(home)


@pytest.mark.parametrize("seeding", ["torch.manual_seed(3)", "", CLOCK], ids=["seed", "no seed", "clock"])
def test_more_epochs_continue(trial, home, script, seeding):
    edit(script, "torch.manual_seed(3)", seeding)
    stop(trial, home, script)
    edit(script, "range(3)", "range(4)")
    if not seeding:
        edit(script, "model = ", "torch.rand(1)\nmodel = ")
    assert trial(home, script) == 0, read(home)
    assert has_resumed(home)
    assert "although" not in read(home)


def test_a_fresh_copy_a_grown_file_and_a_new_download_resume(trial, home, script, tmp_path):
    edit(script, "# set-up", "os.system('test -e got.csv || date +%N >got.csv')\nPath('got.csv').read_text()")
    assert trial(plain := prepare(tmp_path / "plain"), script, resumes=False) == 0
    stop(trial, home, script)
    moved = prepare(tmp_path / "moved")
    for state in home.glob("_seamark-*"):
        shutil.move(state, moved)
    edit(moved / "scales.tsv", "2\n", "2\n3\n")
    assert trial(moved, script) == 0, read(moved)
    assert has_resumed(moved)
    assert read(moved, "result") == read(plain, "result")


LOAD = "model.load_state_dict(torch.load('out/last.pt')); print('loaded')"


@pytest.mark.parametrize(
    ("set_up", "codes"),
    [
        (f"if 'SLURM_RESTART_COUNT' in os.environ: {LOAD}", [0]),
        (
            f"if 'SLURM_RESTART_COUNT' in os.environ: assert os.path.isfile('out/last.pt'); {LOAD}",
            [1, 0],
        ),
        (f"try: {LOAD}\nexcept FileNotFoundError: pass", [0]),
    ],
    ids=["told", "told and asserted", "tried"],
)
def test_a_checkpoint_is_hidden_only_from_a_script_that_can_do_without(trial, home, script, tmp_path, set_up, codes):
    edit(script, "# set-up", set_up)
    assert trial(plain := prepare(tmp_path / "plain"), script, resumes=False) == 0
    stop(trial, home, script)
    assert [trial(home, script, variables={"SLURM_RESTART_COUNT": "1"}) for _ in codes] == codes, read(home)
    assert ("loaded" in read(home).split()) == set_up.startswith("if")
    assert read(home, "result") == read(plain, "result")


IN_A_GENERATOR = f"""\
import torch
from parts import build, finish, update
{IMPORTS}
model, optimizer = build()
first = 0
# resume
log = open("steps.log", "a" if first else "w", buffering=1)

def steps():
    for step in range(first, 12):
        update(optimizer, model(torch.randn(4, 4)).square().mean())
        print(step, file=log)
        # save
        yield

list(steps())
finish(model)
"""
SAVE = "torch.save(step + 1, 'step.pt')"
RESUME = "first = torch.load('step.pt') if os.path.exists('step.pt') else 0"


@pytest.mark.parametrize(
    ("save", "resume", "variables", "steps"),
    [
        ("", "", {}, 6),
        (SAVE, "", {}, 6),
        (SAVE, RESUME, {}, 12),
        ("", "", {"SEAMARK_RESTARTS_ASKED": "1"}, 12),
    ],
    ids=["no checkpoint", "never loaded", "resumes by itself", "asked for"],
)
def test_a_training_without_snapshots_is_not_restarted_into_its_outputs(
    trial, script, tmp_path, save, resume, variables, steps
):
    script.write_text(IN_A_GENERATOR.replace("# save", save).replace("# resume", resume))
    home = tmp_path / "run"
    assert trial(home, script, kill_at=13) == KILLED
    assert trial(home, script, variables=variables) == (0 if steps == 12 else ABORTED), read(home)
    assert ("the job is not restarted" in read(home)) == (steps < 12)
    assert read(home, "steps.log").split() == [*map(str, range(steps))]


@pytest.mark.parametrize(
    ("old", "new", "words"),
    [("seed(3)", "seed(44)", r"the seed \(3 before, 44 now\)"), ("scale * model", "2 * model", r"trainer\.py")],
    ids=["seed", "loss"],
)
def test_a_new_version_of_the_package_that_trains_is_an_edit(trial, home, script, old, new, words):
    package = script.parent / "site-packages"
    package.mkdir()
    # In a package, only a loop whose names suggest training has a snapshot in each step.
    edit(script, "finish, update", "finish, update as train_step")
    edit(script, "update(", "train_step(")
    script.rename(package / "trainer.py")
    script.write_text(f"import runpy, sys\nsys.path.append({str(package)!r})\nrunpy.run_module('trainer')\n")
    stop(trial, home, script)
    edit(package / "trainer.py", old, new)
    assert trial(home, script) == ABORTED, read(home)
    assert re.search(words, read(home))


def test_an_optimizer_that_begins_with_a_state_is_judged_too(trial, home, script):
    edit(script, "SGD", "Adagrad")
    stop(trial, home, script)
    edit(script, "parameters(), 0.1", "parameters(), 0.2")
    assert trial(home, script) == ABORTED, read(home)
    assert "lr (0.1 before, 0.2 now)" in read(home)


def test_a_folder_with_only_the_initial_weights_is_not_taken_for_that_of_another_run(trial, home, script, tmp_path):
    set_up = "assert not os.path.exists('first')\nos.mkdir('first')\ntorch.save(model.state_dict(), 'first/init.pt')"
    edit(script, "# set-up", set_up)
    assert trial(plain := prepare(tmp_path / "plain"), script, resumes=False) == 0
    stop(trial, home, script)
    assert trial(home, script) == 0, read(home)
    assert has_resumed(home)
    assert read(home, "result") == read(plain, "result")
