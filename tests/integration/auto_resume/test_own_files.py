"""A run keeps, names and stores its own files, and no others. One rank, without daemons."""

import importlib.util
import os
import re
import shutil
import time

import pytest

from seamarkd.cli import stored_runs
from support.curves import curves_in
from support.proofs import cases
from support.trials import KILLED, check_same_tree, leave_on_disk, read, write

MOMENT = "torch.no_grad()(model[0])(torch.ones(4))"
NATIVE_WRITERS = {
    "torch": "torch.save(total, 'a.out')",
    "safetensors.torch": "safetensors.torch.save_file({'a': torch.ones(1)}, 'a.out')",
    "safetensors.numpy": "safetensors.numpy.save_file({'a': numpy.ones(1)}, 'a.out')",
    "numpy": "numpy.ones(1).tofile('a.out')",
    "numpy.lib": "numpy.memmap('a.out', float, 'w+', shape=4)[0] = total",
    "h5py": "h5py.File('a.out', 'w').close()",
    "pyarrow.parquet": "pyarrow.parquet.write_table(pyarrow.table({'a': [total]}), 'a.out')",
    "sqlite3": "sqlite3.connect('a.out').executescript('create table if not exists t (n); insert into t values (1)')",
    "os": "epoch or os.link(sys.argv[0], 'a.out')",
    "multiprocessing": "(child := multiprocessing.Process(target=lambda: open('a.out', 'w'))).start(); child.join()",
}


@pytest.fixture
def travels(tmp_path):
    """The variables of a job whose outputs are stored."""
    return {"SEAMARK_CHECKPOINT_DIR": str(tmp_path / "saves"), "SEAMARK_COPY_OUTPUTS": "1"}


def stored(tmp_path):
    (run,) = map(stored_runs.read_run, stored_runs.runs_in(str(tmp_path / "saves")))
    return sorted(path[2:] for path, entry in run.outputs[0].entries.items() if entry.kind != "directory")


@pytest.mark.proof
@pytest.mark.parametrize("module", cases(NATIVE_WRITERS))
def test_what_a_native_writer_puts_into_the_working_directory_travels(trial, tmp_path, script, travels, module):
    if not importlib.util.find_spec(module.partition(".")[0]):
        pytest.skip(f"needs {module}")
    write(script, f"import numpy, {module}", end=f"{NATIVE_WRITERS[module]}; os.system('date > unseen.txt')")
    assert trial(out := tmp_path / "a", script, variables=travels) == 0, read(out)
    assert stored(tmp_path) == ["a.out", "moments", "result"]
    assert "was not seen to write them: unseen.txt." in read(out)


def test_a_key_that_the_setup_writes_just_before_the_loop_stays_behind(trial, tmp_path, script, travels):
    write(script, top="epoch or Path('first.txt').touch()")
    script.write_text(script.read_text().replace("total = 0.0", "total = 0.0; Path('gcp.json').write_text('made up')"))
    assert trial(out := tmp_path / "a", script, variables=travels) == 0, read(out)
    assert stored(tmp_path) == ["first.txt", "moments", "result"]
    assert "only the setup code has written these files, so they are not stored: gcp.json." in read(out)


@pytest.mark.parametrize("moved", ["out", "out/log.csv"])
def test_a_log_is_continued_behind_a_symlink_that_the_user_has_left(trial, tmp_path, script, moved):
    set_up = "assert not os.path.exists('out'); os.mkdir('out'); log = open('out/log.csv', 'w')"
    write(script, set_up, step="print(epoch, step, file=log, flush=True)")
    leave_on_disk(trial, out := tmp_path / "a", script)
    (out / moved).symlink_to((out / moved).rename(tmp_path / "large"))
    assert trial(out, script) == 0, read(out)
    assert read(out, "out/log.csv") == "".join(f"{epoch} {step}\n" for epoch in range(3) for step in range(4))
    assert (out / moved).is_symlink()


def test_a_log_that_is_no_longer_the_one_of_the_run_is_kept_and_written_again(trial, tmp_path, script):
    write(script, "log = open('log.txt', 'w')", step="print(epoch, step, file=log, flush=True)")
    leave_on_disk(trial, out := tmp_path / "a", script)
    (out / "log.txt").write_text(other := "a line of another experiment\n" * 3)
    assert [trial(out, script, restarts_freely=True) for _ in range(2)][-1] == 0, read(out)
    assert read(out, "log.txt") == other + "".join(f"{epoch} {step}\n" for epoch in range(3) for step in range(4))


def test_a_remark_that_the_user_adds_to_the_log_of_a_stopped_run_is_kept(trial, tmp_path, script):
    stop = "(epoch, step) == (1, 0) and 'STOP' in os.environ and os.kill(os.getpid(), signal.SIGTERM)"
    write(script, "log = open('log.txt', 'w')", step=f"print(epoch, step, file=log, flush=True); {stop}")
    out = tmp_path / "a"
    assert [trial(out, script, variables={"STOP": "1"}), trial(out, script, ends_job=True)] == [143, 0]
    with (out / "log.txt").open("a") as log:
        log.write("looks fine\n")
    os.utime(out / "log.txt", (0, time.time() + 3_600))
    assert trial(out, script) == 0, read(out)
    lines = read(out, "log.txt").splitlines()
    lines.remove("looks fine")
    assert lines == [f"{epoch} {step}" for epoch in range(3) for step in range(4)]
    assert not list(out.glob("log.txt.*"))


def test_starting_from_scratch_keeps_what_a_resume_had_set_aside(trial, tmp_path, script):
    set_up = "os.path.exists('stop') and os.kill(os.getpid(), 9)\nimport gzip; packed = gzip.open('a.gz', 'wt')"
    write(script, set_up, step="print(total, file=packed, flush=True)")
    leave_on_disk(trial, out := tmp_path / "a", script)
    earlier = (out / "a.gz").read_bytes()
    (out / "stop").touch()
    assert [trial(out, script), trial(out, script, ends_job=True), (out / "a.gz").exists()] == [KILLED, 0, False]
    assert trial(out, script, variables={"SEAMARK_FROM_SCRATCH": "1"}) == KILLED
    assert (out / "a.gz").read_bytes() == earlier


def test_a_log_with_a_random_name_stays_one_file(trial, tmp_path, script):
    write(script, "name = f'{uuid.uuid4()}.csv'; open(name, 'w').close()", step="print(total, file=open(name, 'a'))")
    out = tmp_path / "a"
    assert [trial(out, script, kill_at=13), trial(out, script, kill_at=5), trial(out, script)] == [KILLED, KILLED, 0]
    assert [len(path.read_text().split()) for path in out.glob("*.csv")] == [12]


@pytest.mark.proof
@pytest.mark.parametrize(
    ("name", "holder"),
    cases(
        [
            ("uuid.uuid4().hex", "out = folder"),
            ("time.time_ns()", "out = [Path(folder)][0]"),
            ("uuid.uuid4().hex", "class Settings: places = {'out': [folder]}\nout = None"),
        ]
    ),
)
def test_a_script_that_compares_paths_keeps_its_best_checkpoint(trial, tmp_path, script, name, holder):
    set_up = f"folder = f'runs/{{{name}}}'; os.makedirs(folder); best = ''\n{holder}"
    step = (
        "place = out or Settings.places['out'][0]; Path(f'{place}/{epoch}{step}.dat').write_bytes(bytes(99)); "
        "best = best or f'{place}/00.dat'; [os.remove(path) for path in glob.glob(f'{place}/*') if path != best]"
    )
    write(script, set_up, step=step)
    check_same_tree(trial, tmp_path, script)


@pytest.mark.parametrize("place", ["samples", pytest.param(".", marks=pytest.mark.long)])
def test_a_run_whose_record_is_full_resumes_like_a_short_one(trial, tmp_path, script, place):
    set_up = "os.makedirs('samples'); many = 700"
    step = (
        f"count = len(glob.glob('{place}/s-*')); names = [f'{place}/s-{{count + n}}' for n in range(many)]; "
        "[(os.mkdir(name), Path(name, 'a.dat').write_bytes(b'%f' % total)) for name in names]; "
        f"many = 3 if count > 1_000 else many; {MOMENT}"
    )
    write(script, set_up, step=step)
    check_same_tree(trial, tmp_path, script, (18, 6))


@pytest.mark.parametrize("has_last_state", [True, False])
def test_repeated_steps_of_two_loops_leave_the_files_of_one_pass(trial, tmp_path, script, has_last_state):
    step = "Path(f'out/{len(os.listdir(\"out\"))}.dat').write_bytes(b'%f' % total * 20)"
    write(script, "os.mkdir('out'); log = open('log.txt', 'w')", step=f"{step}; print(total, file=log, flush=True)")
    loop = re.search(r"for epoch.*?(?=finish)", text := script.read_text(), re.DOTALL)[0]
    script.write_text(text.replace(loop, loop + loop))
    assert trial(plain := tmp_path / "plain", script, resumes=False) == 0
    out = tmp_path / "a"
    assert [trial(out, script, kill_at=13), trial(out, script, ends_job=True)] == [KILLED, 0]
    first = shutil.copytree(next(out.glob("_seamark-*/loop-1")), tmp_path / "first")
    assert [trial(out, script, kill_at=23), trial(out, script, ends_job=True)] == [KILLED, 0]
    # The first loop's last steps have not reached the disk.
    shutil.rmtree(state := next(out.glob("_seamark-*/loop-1")))
    first.rename(state)
    if not has_last_state:
        shutil.rmtree(state.with_name("loop-2"))
    assert trial(out, script) == 0, read(out)
    assert sorted(os.listdir(out / "out")) == sorted(os.listdir(plain / "out"))
    assert read(out, "log.txt") == read(plain, "log.txt")


def test_files_whose_events_were_lost_with_their_job_are_taken_back_too(trial, tmp_path, script):
    set_up = "from torch.utils.tensorboard import SummaryWriter\nos.mkdir('out')"
    step = (
        "Path(f'out/{len(glob.glob(\"out/*.dat\"))}.dat').write_bytes(b'%f' % total * 20); "
        f"board = SummaryWriter('out'); board.add_scalar('total', total, 4 * epoch + step); board.close(); {MOMENT}"
    )
    write(script, set_up, step=step)
    out = tmp_path / "a"
    assert [trial(out, script, kill_at=18), trial(out, script, ends_job=True)] == [KILLED, 0]
    (record,) = out.glob("_seamark-*/record-*")
    lines = record.read_text().splitlines(keepends=True)
    record.write_text("".join(lines[: next(number for number, line in enumerate(lines) if "out/5.dat" in line)]))
    assert trial(out, script) == 0, read(out)
    assert (len(list(out.glob("out/*.dat"))), [step for step, _ in curves_in(out / "out")]) == (12, list(range(12)))


@pytest.mark.parametrize("folder", ["f'runs/{time.time_ns()}'", "os.environ['OUT']"])
def test_a_child_run_in_a_new_folder_has_the_files_of_one_long_run(trial, tmp_path, script, folder):
    set_up = (
        f"from torch.utils.tensorboard import SummaryWriter\nout = {folder}; os.makedirs(out); best = ''\n"
        "log = open(f'{out}/log.csv', 'w'); print('a,b', file=log); board = SummaryWriter(f'{out}/board')"
    )
    step = "print(epoch, step, file=log); board.add_scalar('total', total, 4 * epoch + step); board.flush()"
    end = "epoch == 1 or (best and os.remove(best), torch.save(epoch, best := f'{out}/best-{epoch}.pt'))"
    write(script, set_up, step=step, end=end)
    script.write_text(script.read_text().replace("range(3)", "range(int(os.environ['EPOCHS']))"))
    out = tmp_path / "a"
    assert trial(out, script, variables={"EPOCHS": "2", "OUT": "runs/a", "SEAMARK_KEEP_FINISHED": "1"}) == 0
    trial(out, script, ends_job=True)
    (parent,) = out.glob("runs/*")
    before = {path: path.read_bytes() for path in parent.rglob("*") if path.is_file()}
    variables = {"EPOCHS": "3", "OUT": "runs/b", "SEAMARK_RESUME_FROM": str(out)}
    assert [trial(out, script, kill_at=kill, variables=variables) for kill in (1, 6, 0)] == [KILLED, KILLED, 0], read(
        out
    )
    (child,) = set(out.glob("runs/*")) - {parent}
    assert sorted(os.listdir(child)) == ["best-2.pt", "board", "log.csv"]
    assert read(child, "log.csv") == "a,b\n" + "".join(f"{epoch} {step}\n" for epoch in range(3) for step in range(4))
    assert [step for step, _ in curves_in(child / "board")] == list(range(12))
    assert {path: path.read_bytes() for path in parent.rglob("*") if path.is_file()} == before


LIGHTNING = """
import os, time, lightning, torch
from lightning.pytorch.loggers import CSVLogger

class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(4, 1)

    def training_step(self, batch, _):
        self.log("loss", loss := self.layer(batch).square().mean())
        return loss

    def validation_step(self, batch, _):
        self.log("error", self.layer(batch).abs().mean())

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.05)

torch.manual_seed(0)
loader = torch.utils.data.DataLoader(torch.randn(16, 4), batch_size=4)
logger = CSVLogger(f"logs/{time.time_ns()}")
trainer = lightning.Trainer(max_epochs=int(os.environ["EPOCHS"]), logger=logger, log_every_n_steps=2, accelerator="cpu")
trainer.fit(Model(), loader, loader)
"""


@pytest.mark.long
def test_a_child_run_of_lightning_in_a_dated_folder_has_the_rows_of_its_parent(trial, tmp_path, script):
    script.write_text(LIGHTNING)
    plain = tmp_path / "plain"
    out = tmp_path / "a"
    assert trial(plain, script, resumes=False, variables={"EPOCHS": "4"}) == 0
    assert trial(out, script, variables={"EPOCHS": "2", "SEAMARK_KEEP_FINISHED": "1"}) == 0
    trial(out, script, ends_job=True)
    assert trial(out, script, variables={"EPOCHS": "4", "SEAMARK_RESUME_FROM": str(out)}) == 0, read(out)
    child, reference = (max(home.glob("logs/1*")) / "lightning_logs/version_0" for home in (out, plain))
    assert read(child, "metrics.csv") == read(reference, "metrics.csv")
    assert os.listdir(child / "checkpoints") == os.listdir(reference / "checkpoints")


def test_a_link_to_a_folder_that_is_renamed_into_place_travels_as_a_link(trial, tmp_path, script, travels):
    save = "os.mkdir(f'out/{epoch}'); torch.save(total, f'out/{epoch}/a.pt')"
    link = "os.symlink(str(epoch), 'out/new'); os.replace('out/new', 'out/last')"
    write(script, "os.makedirs('out', exist_ok=True)", end=f"{save}; {link}")
    assert trial(out := tmp_path / "a", script, variables=travels) == 0, read(out)
    assert stored(tmp_path) == ["moments", "out/0/a.pt", "out/1/a.pt", "out/2/a.pt", "out/last", "result"]


def test_a_socket_or_a_pipe_is_not_named_as_a_changed_file(trial, tmp_path, script, travels):
    make = "socket.socket(socket.AF_UNIX).bind(f'listener-{epoch}'); os.mkfifo(f'pipe-{epoch}')"
    write(script, "import socket", end=f"{make}; os.system('date > unseen.txt')")
    assert trial(out := tmp_path / "a", script, variables=travels) == 0, read(out)
    assert "was not seen to write them: unseen.txt." in read(out)
