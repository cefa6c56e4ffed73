"""A script that starts again keeps its state, its output directory and its logs. One rank, without daemons.

A thread completes each snapshot beside the next step, so a kill may go back one step further.
"""

import contextlib
import shutil
import socket
import threading
from pathlib import Path

import pytest
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

from support.trials import ABORTED, IMPORTS, KILLED, SCRIPT, check_same_tree, leave_on_disk, notes, read, tree, write

SAVE = "torch.save(model[0].bias.tolist(), f'{out}/{epoch}.pt')"

SET_UPS = {
    "new": "os.makedirs(out := 'out')",
    "cleared": "shutil.rmtree(out := 'out', ignore_errors=True); os.mkdir(out)",
    "emptied": "os.makedirs(out := 'out', exist_ok=True); list(map(os.remove, glob.glob('out/*')))",
    "refusing": "os.path.exists('out/args.txt') and sys.exit(); os.mkdir(out := 'out'); open('out/args.txt', 'x')",
    "archiving": "os.path.isdir(out := 'out') and os.rename(out, 'old'); os.mkdir(out)",
    "counted": "os.makedirs('runs', exist_ok=True); os.mkdir(out := f'runs/{len(os.listdir(\"runs\"))}')",
    "globbed": '(out := Path(f\'runs/{len(list(Path("runs").glob("*")))}\')).mkdir(parents=True)',
    "dated": "os.makedirs(out := f'runs/{time.time_ns()}/models')",
    "random": "os.makedirs(out := f'runs/{uuid.uuid4().hex}')",
    "with a copy": "os.mkdir(out := 'out'); os.symlink('out', 'latest'); shutil.copy(__file__, out)",
    "loading": "out = '.'\ntry: torch.load('0.pt'); sys.exit()\nexcept FileNotFoundError: pass",
}


@pytest.mark.parametrize("kind", SET_UPS)
def test_a_set_up_leaves_the_tree_of_an_undisturbed_run(trial, tmp_path, script, kind):
    write(script, SET_UPS[kind], end=SAVE)
    check_same_tree(trial, tmp_path, script)


def test_a_dated_directory_may_be_made_in_the_loop(trial, tmp_path, script):
    write(script, "out = Path(f'runs/{time.time_ns()}')", end=f"os.makedirs(out, exist_ok=True); {SAVE}")
    check_same_tree(trial, tmp_path, script)


def test_a_dated_directory_that_another_program_makes_is_named_as_split(trial, tmp_path, script):
    write(script, "os.system(f\"mkdir -p {(out := f'runs/{time.time_ns()}')}\")", end=SAVE)
    assert [trial(tmp_path, script, kill_at=13), trial(tmp_path, script)] == [KILLED, 0]
    first, second = sorted(path.name for path in tmp_path.glob("runs/*"))
    assert f"earlier output is in runs/{first}, and its new output in runs/{second}" in read(tmp_path)


TYPECHECKED = """\
import torch
from parts import build, update
from typeguard import typechecked

@typechecked
def train(steps: int) -> None:
    model, optimizer = build()
    for step in range(steps):
        print("step", step, flush=True)
        update(optimizer, model(torch.randn(4, 4)).square().mean())

train(12)
"""


def test_the_loop_of_a_typechecked_function_resumes(trial, tmp_path, script):
    pytest.importorskip("typeguard")
    script.write_text(TYPECHECKED)
    assert [trial(tmp_path, script, kill_at=13), trial(tmp_path, script)] == [KILLED, 0]
    assert read(tmp_path).splitlines().count("step 0") == 1


def test_a_repeated_step_replaces_the_symlink_to_the_last_checkpoint(trial, tmp_path, script):
    link = "os.path.islink('out/last') and os.unlink('out/last'); os.symlink(f'{epoch}.pt', 'out/last')"
    evaluate = "torch.save(epoch, f'out/score{epoch}.pt'); torch.no_grad()(lambda: model[0](torch.ones(4)))()"
    write(script, "os.makedirs(out := 'out')", end=f"{SAVE}; {link}; {evaluate}")
    # The kill comes in the first evaluation, after the link was made.
    check_same_tree(trial, tmp_path, script, kills=(9,))


@pytest.mark.parametrize("left", [None, "runs/other"], ids=["on a new machine", "after another rank's"])
def test_a_set_up_points_its_symlink_to_the_runs_folder_again(trial, tmp_path, script, left):
    link = "os.path.islink('latest') and os.unlink('latest'); os.symlink(out, 'latest')"
    write(script, f"os.makedirs(out := f'runs/{{time.time_ns()}}'); {link}", end=SAVE)
    assert trial(tmp_path, script, kill_at=13) == KILLED
    first = (tmp_path / "latest").readlink()
    (tmp_path / "latest").unlink()
    if left:
        (tmp_path / "latest").symlink_to(left)
    assert trial(tmp_path, script) == 0
    assert (tmp_path / "latest").readlink() == first


@pytest.mark.parametrize(("end", "last"), [("pass", "out"), ("point_to(f'{epoch}.pt')", "2.pt")], ids=["once", "again"])
def test_a_set_up_replaces_the_symlink_of_an_earlier_run(trial, tmp_path, script, end, last):
    (tmp_path / "latest").symlink_to("earlier")
    point_to = "def point_to(target): os.unlink('latest'); os.symlink(target, 'latest')"
    write(script, f"{point_to}\nos.makedirs(out := 'out'); point_to(out)", end=f"{SAVE}; {end}")
    assert [trial(tmp_path, script, kill_at=13), trial(tmp_path, script)] == [KILLED, 0], read(tmp_path)
    assert (tmp_path / "latest").readlink().name == last


def test_a_repeated_step_renames_a_symlink_to_its_folder_into_place(trial, tmp_path, script):
    save = "os.makedirs(f'out/{epoch}', exist_ok=True); torch.save(total, f'out/{epoch}/a.pt')"
    link = "os.symlink(str(epoch), 'out/new'); os.replace('out/new', 'out/last')"
    evaluate = "torch.no_grad()(lambda: model[0](torch.ones(4)))()"
    write(script, "os.makedirs('out')", end=f"{save}; {link}; {evaluate}")
    check_same_tree(trial, tmp_path, script, kills=(9, 10))
    assert (tmp_path / "moved/out/last").readlink().name == "2"


WITH_REPORTER = """\
import torch
from parts import build, update

class Reporter:
    def __init__(self):
        self.open, self.rows = set(), []

    def timed(self, batches):
        for batch in batches:
            assert "time" not in self.open
            self.open.add("time")
            yield batch

    def close_step(self, loss):
        self.open = set()
        self.rows.append(loss)

model, optimizer = build()
loader = torch.utils.data.DataLoader(torch.randn(48, 4), 4, shuffle=True)
reporter = Reporter()
for epoch in range(2):
    for step, batch in enumerate(reporter.timed(loader)):
        reporter.close_step(update(optimizer, model(batch).square().mean()))
print("rows", reporter.rows)
"""


def test_a_generator_that_counts_on_the_loops_body_is_fast_forwarded(trial, tmp_path, script):
    script.write_text(WITH_REPORTER)
    assert trial(plain := tmp_path / "plain", script, resumes=False) == 0
    out = tmp_path / "out"
    assert [trial(out, script, **order) for order in ({"kill_at": 21}, {"kill_at": 21}, {})] == [KILLED, KILLED, 0]
    assert notes(out) == notes(plain)


def test_a_plot_that_gets_smaller_after_a_resume_has_lost_nothing(trial, tmp_path, script):
    draw = "Path('out/loss.png').write_bytes(bytes(1000 + 100 * step if epoch == 0 else 500))"
    write(script, "os.makedirs('out')", step=draw)
    check_same_tree(trial, tmp_path, script, kills=(9,))


def test_a_data_set_is_downloaded_once(trial, tmp_path, script):
    fetch = "print('downloads', flush=True); os.mkdir('data'); Path('data/a').write_text('1')"
    download = f"if not os.path.exists('data'): {fetch}"
    write(script, f"{download}\nPath('data/a').read_text(); out = 'data'", end=SAVE)
    out = tmp_path / "out"
    assert [trial(out, script, kill_at=13), trial(out, script)] == [KILLED, 0]
    assert read(out).count("downloads") == 1


@pytest.mark.parametrize("rotate", ["pass", "shutil.rmtree(f'out/step{epoch}')"], ids=["kept", "rotated"])
def test_the_checkpoint_of_step_0_is_an_output(trial, tmp_path, script, rotate):
    set_up = """\
def save(number):
    os.makedirs(f"out/step{number}")
    torch.save(number, f"out/step{number}/state.pt")
os.makedirs("out", exist_ok=True)
assert not os.listdir("out")
save(0)"""
    write(script, set_up, end=f"save(epoch + 1); {rotate}")
    check_same_tree(trial, tmp_path, script)


def test_all_ways_to_look_for_a_hidden_file_agree(trial, tmp_path, script):
    """jsonargparse refuses to write to a path that ``access`` finds, and that is no file."""
    look = "assert os.access(name := f'{epoch}-{step}.pt', os.F_OK) == os.path.isfile(name) == (name in os.listdir())"
    write(script, "assert not os.access('0-0.pt', os.F_OK)", step=f"{look}; torch.save(step, name)")
    check_same_tree(trial, tmp_path, script)


PLOT = """\
board.close()
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator
readers = [EventAccumulator(name).Reload() for name in sorted(glob.glob("board/*.main"))%s]
print("steps", [each.step for reader in readers if reader.Tags()["scalars"] for each in reader.Scalars("total")])
"""


@pytest.mark.parametrize("files", ["[:1]", "[-1:]", ""], ids=["first", "last", "all"])
def test_a_script_that_reads_its_curves_gets_each_point_once(trial, tmp_path, script, files):
    set_up = "from torch.utils.tensorboard import SummaryWriter\n"
    set_up += "other, board = SummaryWriter('board'), SummaryWriter('board', filename_suffix='.main')"
    write(script, set_up, step="other.add_scalar('total', 0, 99); board.add_scalar('total', total, 4 * epoch + step)")
    script.write_text(script.read_text() + PLOT % files)
    calm = tmp_path / "calm"
    out = tmp_path / "out"
    assert [trial(calm, script), trial(out, script, kill_at=13), trial(out, script)] == [0, KILLED, 0]
    assert len([*out.glob("board/*.main")]) == 2
    (expected,) = (line for line in read(calm).splitlines() if line.startswith("steps [0, 1, 2,"))
    assert expected in read(out).splitlines()


def test_a_later_job_in_the_same_runs_keeps_its_files(trial, tmp_path, script):
    write(script, SET_UPS["counted"] + "; print('sees', sorted(glob.glob('runs/1/*')))", end=SAVE)
    leave_on_disk(trial, out := tmp_path / "out", script)
    assert trial(out, script, "other") == 0
    trial(out, script, ends_job=True)
    assert "this job starts from step 0. The same script has left a state in _seamark-" in read(out)
    others = {path: path.stat().st_mtime_ns for path in out.glob("runs/1/*")}
    assert trial(out, script) == 0
    assert "sees ['runs/1/0.pt', 'runs/1/1.pt', 'runs/1/2.pt']" in read(out)
    assert others == {path: path.stat().st_mtime_ns for path in out.glob("runs/1/*")}
    assert ({path.name for path in out.glob("runs/*")}, tree(out / "runs/0")) == ({"0", "1"}, tree(out / "runs/1"))


@pytest.mark.parametrize(
    "save",
    [
        "Path(f'{epoch}.txt').write_text(str(model[0].bias))",
        "import numpy; numpy.save(f'{epoch}', model[0].bias.detach())",
        "os.write(os.open(f'{epoch}', os.O_WRONLY | os.O_CREAT | os.O_TRUNC), str(model[0].bias).encode())",
    ],
)
def test_later_weights_get_into_no_finished_file(trial, tmp_path, script, save):
    write(script, top=save)
    check_same_tree(trial, tmp_path, script, (13,))


@pytest.mark.parametrize(
    ("set_up", "step"),
    [
        ("", "print(json.dumps({'total': total}), file=open('log.txt', 'a'))"),
        ("os.path.exists('a.csv') or print('head', file=open('a.csv', 'a'))", "print(total, file=open('a.csv', 'a'))"),
        ("log = open(f'{time.time_ns()}.log', 'a', 1); print('begins', file=log)", "print(total, file=log)"),
        ("", "epoch and print(os.path.exists('late.csv'), total, file=open('late.csv', 'a'))"),
        ("print('begins', file=open('notes', 'a'))", "print('total', total, file=open('notes', 'a'))"),
        ("", "epoch and print('loss', total, file=open('late.txt', 'a'))"),
        ("", "open('rows.bin', 'ab').write(b'%f' % total)"),
        ("print('begins', file=open('arguments.txt', 'a'))", "pass"),
        (
            "import subprocess; log = open('log', 'w', 1)",
            "print(step, file=log); subprocess.run('pwd', cwd='/', stdout=log)",
        ),
        ("log = open('losses', 'wb', 0)", "log.write(b'%f' % total)"),
    ],
)
def test_a_log_has_each_step_once(trial, tmp_path, script, set_up, step):
    # The forward pass is a moment for a kill, between a step's line and the next snapshot.
    write(script, set_up, step=f"{step}; torch.no_grad()(model[0])(torch.ones(4))")
    check_same_tree(trial, tmp_path, script, (15, 9))


@pytest.mark.parametrize("room", [{}, {"SEAMARK_SNAPSHOT_MEGABYTES": "0"}], ids=["from a snapshot", "from step 0"])
def test_the_lines_of_another_job_are_never_cut(trial, tmp_path, script, room):
    out = tmp_path / "out"

    def append_for_each_connection():
        with contextlib.suppress(OSError):
            while True:
                with server.accept()[0], (out / "all.out").open("a") as log:
                    log.write("other\n")

    other = "__import__('socket').create_connection(('127.0.0.1', int(os.environ['BUSY']))).recv(1)"
    write(script, step=f"print(4 * epoch + step, file=open('all.out', 'a')); 'BUSY' in os.environ and {other}")
    with socket.create_server(("127.0.0.1", 0)) as server:
        threading.Thread(target=append_for_each_connection, daemon=True).start()
        port = str(server.getsockname()[1])
        assert trial(out, script, kill_at=13, variables=room | {"BUSY": port}) == KILLED
        server.shutdown(socket.SHUT_RDWR)
    assert trial(out, script, variables=room) == 0
    lines = read(out, "all.out").split()
    assert ([line for line in lines if line != "other"], lines.count("other")) == (list(map(str, range(12))), 6)


def test_a_marker_with_one_appended_line_is_no_log(trial, tmp_path, script):
    fail = "(print('failed', file=open('mark', 'a')), os.kill(os.getpid(), 9))"
    write(script, step=f"(epoch, step) == (1, 1) and not os.path.exists('mark') and {fail}")
    out = tmp_path / "out"
    assert [trial(out, script), trial(out, script)] == [KILLED, 0], read(out)


def test_a_log_that_has_lost_lines_is_written_again(trial, tmp_path, script):
    write(script, step="print(4 * epoch + step, file=open('all.csv', 'a'))")
    out = tmp_path / "out"
    assert trial(out, script, kill_at=13) == KILLED
    (out / "all.csv").write_text("")
    assert [trial(out, script, restarts_freely=True) for _ in range(2)][-1] == 0, read(out)
    assert read(out, "all.csv").split() == list(map(str, range(12)))


@pytest.mark.parametrize("room", [{}, {"SEAMARK_SNAPSHOT_MEGABYTES": "0"}], ids=["from a snapshot", "from step 0"])
def test_tensorboard_has_one_curve_for_each_tag(trial, tmp_path, script, room):
    set_up = (
        "from torch.utils.tensorboard import SummaryWriter\nboard = SummaryWriter(); board.add_scalar('once', 1, 0)"
    )
    end = "board.add_scalar('epochs', total, epoch); board.flush(); torch.no_grad()(model[0])(torch.ones(4))"
    write(script, set_up, step="board.add_scalar('steps', total, 4 * epoch + step)", end=end)
    out = tmp_path / "out"
    assert [trial(out, script, kill_at=18, variables=room), trial(out, script, variables=room)] == [KILLED, 0]
    (directory,) = out.glob("runs/*")
    events = EventAccumulator(str(directory)).Reload()
    for tag, count in {"once": 1, "epochs": 3, "steps": 12}.items():
        assert [point.step for point in events.Scalars(tag)] == list(range(count))


def test_each_array_task_has_its_own_state(trial, tmp_path, script):
    def task(number, **more):
        code = trial(tmp_path, script, variables={"SLURM_ARRAY_TASK_ID": number}, **more)
        trial(tmp_path, script, ends_job=True)
        return code, read(tmp_path, "moments").count("u")

    assert [task("0", kill_at=13), task("1")] == [(KILLED, 6), (0, 18)]
    assert task("0") in [(0, 24), (0, 25)]


def test_the_state_of_another_run_stays_until_the_user_starts_from_scratch(trial, tmp_path, script):
    write(script, SET_UPS["dated"] + "; print('begins', file=open(f'{out}/log.csv', 'a'))", end=SAVE)
    script.write_text(script.read_text().replace("build()", "build(int(os.environ.get('SEED', 0)))"))
    directory = leave_on_disk(trial, out := tmp_path / "out", script)
    before = tree(out / "runs")
    snapshots = set(directory.glob("loop-1/snapshot_*"))
    assert snapshots
    assert trial(out, script, variables={"SEED": "1"}) == ABORTED
    assert "these differ: the initial weights, the seed (0 before, 1 now), the environment variable SEED" in read(out)
    assert (tree(out / "runs"), set(directory.glob("loop-1/snapshot_*"))) == (before, snapshots)
    trial(out, script, ends_job=True)
    again = {"SEED": "1", "SEAMARK_FROM_SCRATCH": "1"}
    assert [trial(out, script, variables=again, kill_at=moment) for moment in (13, 0)] == [KILLED, 0]
    assert (read(out, "moments").count("u"), len(list(out.glob("runs/*")))) in [(12, 2), (13, 2)]
    assert "--from-scratch deletes the earlier run" in read(out)


def test_a_seed_from_the_clock_resumes(trial, tmp_path, script):
    script.write_text("import time\n" + SCRIPT.replace("build()", "build(time.time_ns() % 2**31)"))
    leave_on_disk(trial, out := tmp_path / "out", script)
    assert (trial(out, script), read(out, "moments").count("u")) in [(0, 6), (0, 7)]


def test_without_a_state_the_script_finds_its_own_checkpoint(trial, tmp_path, script):
    write(script, "out = '.'; os.path.exists('0.pt') and torch.load('0.pt')", end=SAVE)
    shutil.rmtree(leave_on_disk(trial, out := tmp_path / "out", script) / "loop-1")
    assert trial(out, script) == 0
    assert f"the script has loaded {out}/0.pt" in read(out)


@pytest.mark.parametrize("damage", [Path.unlink, lambda path: path.write_text("{}\n")], ids=["missing", "garbage"])
def test_a_damaged_record_ends_the_job_before_the_set_up_deletes_anything(trial, tmp_path, script, damage):
    write(script, SET_UPS["cleared"], end=SAVE)
    damage(*leave_on_disk(trial, out := tmp_path / "out", script).glob("record-*"))
    before = tree(out)
    assert (trial(out, script), tree(out)) == (ABORTED, before)
    assert "is damaged" in read(out)
    assert trial(out, script, variables={"SEAMARK_FROM_SCRATCH": "1"}) == 0


def test_a_script_that_ends_before_its_saved_loop_fails_and_keeps_the_state(trial, tmp_path, script):
    write(script, "'LEAVES' in os.environ and sys.exit()")
    directory = leave_on_disk(trial, out := tmp_path / "out", script)
    assert trial(out, script, variables={"LEAVES": "1"}) == ABORTED
    assert "ended before it reached the saved step" in read(out)
    assert list(directory.glob("loop-1/snapshot_*"))


@pytest.mark.parametrize(
    ("name", "code", "flag", "sets", "is_set"),
    [
        ("SIGTERM", 143, "False", "globals().update(stop=True)", "stop"),
        ("SIGUSR1", ABORTED, "False", "globals().update(stop=True)", "stop"),
        ("SIGUSR1", ABORTED, "[]", "stop.append(1)", "stop"),
        ("SIGTERM", 143, "threading.Event()", "stop.set()", "stop.is_set()"),
        ("SIGTERM", 143, "False", "sys.exit(0)", "stop"),
    ],
)
def test_a_stop_after_a_signal_is_no_end(trial, tmp_path, script, name, code, flag, sets, is_set):
    set_up = f"stop = {flag}\nsignal.signal(signal.{name}, lambda *_: (print('handled'), {sets}))"
    send = f"(epoch, step) == (1, 1) and 'SENDS' in os.environ and signal.raise_signal(signal.{name})"
    write(script, set_up, step=send, end=f"if {is_set}: break")
    assert trial(plain := tmp_path / "plain", script, resumes=False) == 0
    out = tmp_path / "out"
    assert trial(out, script, variables={"SENDS": "1"}) == code
    assert (trial(out, script, ends_job=True), trial(out, script), read(out).count("handled")) == (0, 0, 1)
    assert read(out, "result") == read(plain, "result")
    assert read(out, "moments").count("u") <= 14


def test_a_signal_after_which_the_training_goes_on_is_no_stop(trial, tmp_path, script):
    write(script, "signal.signal(signal.SIGUSR1, print)", end="signal.raise_signal(signal.SIGUSR1)")
    assert trial(tmp_path, script) == 0


def test_a_directory_that_another_job_has_taken_is_left_alone(trial, tmp_path, script):
    write(script, SET_UPS["counted"], end=SAVE)
    leave_on_disk(trial, out := tmp_path / "out", script)
    (out / "runs/0/0.pt").write_text("of another job")
    before = tree(out / "runs")
    assert (trial(out, script), tree(out / "runs")) == (ABORTED, before)
    assert "something else has rewritten runs/0/0.pt" in read(out)


FOLDS = """
for fold in range(3):
    model, optimizer = build(fold)
    for step in range(4):
        update(optimizer, model(torch.randn(4, 4)).square().mean())
        if step == 1:
            torch.save(model[0].bias.tolist(), "best.pt")
    scores.append(torch.load("best.pt"))
    earlier = json.load(open("all.json")) if os.path.exists("all.json") else []
    Path("all.json").write_text(json.dumps([*earlier, scores[-1]]))
    %s
finish(model, scores)
"""


@pytest.mark.parametrize("then", ["pass", "os.rename('best.pt', f'{fold}.pt')", "os.remove('best.pt')"])
def test_each_fold_gets_its_own_version_of_a_shared_file(trial, tmp_path, script, then):
    script.write_text(SCRIPT.partition("model,")[0] + IMPORTS + "scores = []" + FOLDS % then)
    plain, out = tmp_path / "plain", tmp_path / "out"
    assert trial(plain, script, resumes=False) == 0
    assert [trial(out, script, kill_at=moment) for moment in (15, 11, 0)] == [KILLED, KILLED, 0], read(out)
    assert (tree(out), notes(out)) == (tree(plain), [])


@pytest.mark.parametrize("kill_at", [1, 2])
def test_a_failure_around_the_first_update_leaves_one_header_and_each_row_once(trial, tmp_path, script, kill_at):
    write(script, top="with open('a.csv', 'a') as log: log.write('head\\n' * (log.tell() == 0) + f'{epoch}\\n')")
    assert [trial(tmp_path, script, kill_at=kill_at), trial(tmp_path, script)] == [KILLED, 0]
    assert read(tmp_path, "a.csv").split() == ["head", "0", "1", "2"]


TWO_STAGES = """\
import os, torch
from parts import build, finish, update

def train(epochs):
    for epoch in epochs:
        for step in range(2):
            update(optimizer, model(torch.randn(4, 4)).square().mean())
        torch.save(model[0].bias.tolist(), f"{epoch}.pt")
        if epoch:
            os.remove(f"{epoch - 1}.pt")

model, optimizer = build()
train(range(2))
train(range(2, 5))
finish(model, 0)
"""


@pytest.mark.parametrize("kill_at", [11, 19])
def test_a_checkpoint_that_a_later_loop_has_rotated_out_does_not_come_back(trial, tmp_path, script, kill_at):
    script.write_text(TWO_STAGES)
    assert trial(plain := tmp_path / "plain", script, resumes=False) == 0
    assert [trial(out := tmp_path / "out", script, kill_at=kill_at), trial(out, script)] == [KILLED, 0], read(out)
    assert tree(out) == tree(plain)


REMOVING_SECOND_LOOP = """\
import itertools, os, shutil, torch
from parts import build, finish, update

model, optimizer = build()
for step in itertools.count():
    update(optimizer, model(torch.randn(4, 4)).square().mean())
    if step == 6:
        {save}
    if step == 11:
        break
for step in range(8):
    if step == 0:
        {remove}
    update(optimizer, model(torch.randn(4, 4)).square().mean())
finish(model, 0)
"""
SAVED_AND_REMOVED = {
    "file": {"save": "torch.save(step, 'warm')", "remove": "os.remove('warm')"},
    "renamed": {"save": "torch.save(step, 'new'); os.replace('new', 'warm')", "remove": "os.remove('warm')"},
    "folder": {"save": "os.mkdir('warm'); torch.save(step, 'warm/model.pt')", "remove": "shutil.rmtree('warm')"},
}


def fail_after_writing_again(trial, out):
    """A kill in the second loop, and one in the first loop's repeated steps, after they have written ``warm``."""
    script = out.parent / "train.py"
    assert trial(out, script, kill_at=35, rare=True, variables={"SEAMARK_MAX_OVERHEAD": "0.00001"}) == KILLED
    assert not (out / "warm").exists()
    assert trial(out, script, kill_at=15) == KILLED
    assert (out / "warm").exists()


@pytest.mark.parametrize("kind", SAVED_AND_REMOVED)
def test_a_rotated_checkpoint_does_not_stay_if_the_attempt_that_wrote_it_again_fails(trial, tmp_path, script, kind):
    script.write_text(REMOVING_SECOND_LOOP.format(**SAVED_AND_REMOVED[kind]))
    assert trial(plain := tmp_path / "plain", script, resumes=False) == 0
    fail_after_writing_again(trial, out := tmp_path / "out")
    assert trial(out, script, ends_job=True) == 0
    assert trial(out := out.rename(tmp_path / "moved"), script) == 0, read(out)
    assert tree(out) == tree(plain), read(out)


def test_a_file_that_a_program_recreates_between_two_loops_stays(trial, tmp_path, script):
    text = REMOVING_SECOND_LOOP.format(save="pass", remove="pass")
    text = text.replace("        break\n", "        torch.save(step, 'warm')\n        break\n")
    recreate = "os.remove('warm'); os.system('date > warm')"
    script.write_text(text.replace("for step in range", f"{recreate}\nfor step in range"))
    assert [trial(tmp_path, script, kill_at=35), trial(tmp_path, script)] == [KILLED, 0], read(tmp_path)
    assert (tmp_path / "warm").exists()


def test_a_users_file_in_the_place_of_a_rotated_checkpoint_stays(trial, tmp_path, script):
    script.write_text(REMOVING_SECOND_LOOP.format(**SAVED_AND_REMOVED["file"]))
    fail_after_writing_again(trial, out := tmp_path / "out")
    (out / "warm").write_text("mine")
    assert trial(out, script) == 0, read(out)
    assert read(out, "warm") == "mine"
    assert "warm stays, although the script has removed it" in read(out)


def test_a_timer_runs_on_through_two_loops(trial, tmp_path, script):
    """The timer is older than any process once the first loop has restored it, and must still count as one."""
    set_up = "import time\ntimer = {'start': time.monotonic(), 'elapsed': 0.0}\n"
    check = """\
            assert timer["elapsed"] < time.monotonic() - timer["start"]
            time.sleep(0.3)
            timer["elapsed"] = time.monotonic() - timer["start"]
        torch.save"""
    script.write_text(set_up + TWO_STAGES.replace("        torch.save", check))
    codes = [trial(tmp_path, script, kill_at=moment) for moment in (11, 9, 0)]
    assert codes == [KILLED, KILLED, 0], read(tmp_path)
