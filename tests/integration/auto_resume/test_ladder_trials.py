"""A resume that is wrong falls back, until one is right or the job stops. One rank, without daemons."""

import shutil
from pathlib import Path

import pytest

from seamark._base.environment import CHECKPOINT_DIR
from seamark._base.environment import RESTART_ALL_EXIT_CODE as FELL
from seamark._base.ladder import FALLS_BACK, Rung
from support.curves import curves_in
from support.trials import ABORTED, KILLED, read, tree

SCRIPT = """\
import ctypes, os, signal, torch
from parts import build, finish, update
from seamark._base import ladder
from seamark._base.patching import after_call
from seamark._engine import anchors
from seamark._engine.snapshots import Snapshots
from seamark._state.known_losses import note_obstacle
from seamark._storage.disk.disk_storage import wait_for_writes

# On a busy machine, the run would leave anchors out.
anchors.MOST_BLOCKED = anchors.MOST_WRITING = 1e6
# A write begins in the thread of the vote, and a snapshot that meets a running write is left out too.
after_call(Snapshots, "take", Snapshots.last_vote)
libc = ctypes.CDLL(None)
libc.srand48(1)
model, optimizer = build()
first = 0
{setup}
with open("log.csv", "a" if first else "w") as log:
    for epoch in range(first, 4):
        {top}
        for step in range(6):
            loss = update(optimizer, model(torch.randn(4, 4)).square().mean() * libc.lrand48() / 2**30)
            print(epoch, step, loss, sep=",", file=log, flush=True)
            wait_for_writes()
            {step}
        {end}
finish(model)
"""
"""No snapshot has the state of the generator in C."""
SEEDED_IN_EACH_EPOCH = "libc.srand48(epoch)"
NO_REPLAY = "ladder.LONGEST_REPLAY = 0"
OWN_RESUME = f"""{NO_REPLAY}
if os.path.exists("last.pt"):
    saved = torch.load("last.pt")
    model.load_state_dict(saved["model"])
    optimizer.load_state_dict(saved["optimizer"])
    first = saved["epoch"] + 1"""
SAVE = 'torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict(), "epoch": epoch}, "last.pt")'
AFTER_STEP_15 = 2 * 16


def write(script: Path, setup: str = "", *, top: str = "", step: str = "", end: str = "") -> None:
    script.write_text(SCRIPT.format(setup=setup, top=top, step=step, end=end))


def obstacle(rung: Rung, *, is_certain: bool) -> str:
    return f"note_obstacle(ladder.Obstacle('the generator in C', ladder.Rung.{rung.name}, {is_certain}))"


def falls(out: Path) -> list[Rung]:
    return [rung for line in read(out).splitlines() for rung, words in FALLS_BACK.items() if words in line]


def updates(out: Path) -> int:
    return read(out, "moments").count("u")


def check_like_plain_python(trial, out: Path, script: Path) -> None:
    assert trial(plain := out.with_name("plain"), script, resumes=False) == 0, read(plain)
    assert tree(out) == tree(plain), read(out)


@pytest.fixture
def out(tmp_path: Path) -> Path:
    return tmp_path / "out"


SAMPLES = {
    "open": "open(f'sample-{loss:.6f}.bin', 'wb').write(bytes(100))",
    "tempfile": "os.replace(tempfile.NamedTemporaryFile(dir='.', delete=False).name, f'sample-{loss:.6f}.bin')",
    "memmap": "numpy.memmap(new := os.urandom(8).hex(), mode='w+', shape=4); os.replace(new, f'sample-{loss:.6f}.bin')",
}


@pytest.mark.parametrize("writer", SAMPLES)
def test_a_replay_leaves_no_trace_of_the_wrong_resume(trial, out, script, writer):
    write(script, "import numpy, tempfile", step=SAMPLES[writer])
    assert trial(out, script, kill_at=AFTER_STEP_15) == KILLED
    assert [trial(out, script), trial(out, script)] == [FELL, 0], read(out)
    assert falls(out) == [Rung.REPLAY]
    check_like_plain_python(trial, out, script)


@pytest.mark.parametrize("is_new_job", [False, True])
@pytest.mark.parametrize("kill_at", [2 * 5, 2 * 18], ids=["in the replay", "after the replay"])
def test_a_later_failure_skips_the_rung_that_has_failed(trial, out, script, is_new_job, kill_at):
    write(script)
    assert [trial(out, script, kill_at=at) for at in (AFTER_STEP_15, 0, kill_at)] == [KILLED, FELL, KILLED], read(out)
    if is_new_job:
        assert trial(out, script, ends_job=True) == 0
    assert trial(out, script) == 0, read(out)
    assert falls(out) == [Rung.REPLAY, Rung.REPLAY]
    check_like_plain_python(trial, out, script)


MICRO_BATCHES = """\
import torch
from parts import build, finish, update

model, optimizer = build()
for epoch in range(3):
    for batch in torch.utils.data.DataLoader(torch.linspace(0, 1, 160).view(40, 4), batch_size=8):
        for step, part in enumerate(batch.split(4)):
            model(part).square().mean().backward()
        update(optimizer, model(batch).square().mean())
finish(model)
"""


@pytest.mark.parametrize("updates_before", [8, 11], ids=["in an epoch", "at its start"])
def test_a_micro_batch_is_not_compared_with_its_batch(trial, out, script, updates_before):
    """A new process follows the inner loop until it has seen that it makes no update."""
    script.write_text(MICRO_BATCHES)
    assert [trial(out, script, kill_at=2 * updates_before), trial(out, script)] == [KILLED, 0], read(out)
    assert not falls(out)
    check_like_plain_python(trial, out, script)


def test_a_wrong_resume_goes_to_the_anchor_first(trial, out, script):
    write(script, top=SEEDED_IN_EACH_EPOCH)
    variables = {"SEAMARK_SAVE_EVERY": "0"}
    assert trial(out, script, kill_at=AFTER_STEP_15, variables=variables) == KILLED
    assert [trial(out, script), trial(out, script)] == [FELL, 0], read(out)
    assert falls(out) == [Rung.ANCHOR]
    # The anchor of the latest epoch is written in the background, so a busy machine may have only the one before.
    anchor = 12 if "the epoch at step 12" in read(out) else 6
    assert updates(out) == 16 + 1 + 24 - anchor
    check_like_plain_python(trial, out, script)


APPENDED_LOGS = """\
for name in ("history", "older.out"):
    with open(name, "a") as file:
        file.write("epoch step loss\\n" * (file.tell() == 0))"""


@pytest.mark.parametrize(("top", "rung"), [("", Rung.REPLAY), (SEEDED_IN_EACH_EPOCH, Rung.ANCHOR)])
def test_a_fall_takes_back_the_lines_that_steps_have_appended(trial, out, script, top, rung):
    step = "[print(epoch, step, loss, file=open(name, 'a')) for name in ('history', 'older.out')]"
    write(script, APPENDED_LOGS, top=top, step=step, end="epoch == 1 and print(loss, file=open('once.md', 'a'))")
    for home in (out, out.with_name("plain")):
        home.mkdir()
        (home / "older.out").write_text("a line from before the run\n")
    variables = {"SEAMARK_SAVE_EVERY": "0"} if rung is Rung.ANCHOR else {}
    assert trial(out, script, kill_at=AFTER_STEP_15, variables=variables) == KILLED
    assert [trial(out, script), trial(out, script)] == [FELL, 0], read(out)
    assert falls(out) == [rung]
    check_like_plain_python(trial, out, script)


def test_a_wrong_anchor_falls_further(trial, out, script):
    write(script)
    assert trial(out, script, kill_at=AFTER_STEP_15, variables={"SEAMARK_SAVE_EVERY": "0"}) == KILLED
    assert [trial(out, script) for _ in range(3)] == [FELL, FELL, 0], read(out)
    assert falls(out) == [Rung.ANCHOR, Rung.REPLAY]
    check_like_plain_python(trial, out, script)


@pytest.mark.parametrize("is_certain", [False, True])
@pytest.mark.parametrize(("rung", "repeated"), [(Rung.ANCHOR, 4), (Rung.REPLAY, 16)])
def test_an_obstacle_chooses_the_first_rung_of_a_later_job(trial, out, script, rung, repeated, is_certain):
    write(script, top=SEEDED_IN_EACH_EPOCH, step=obstacle(rung, is_certain=is_certain))
    assert trial(out, script, kill_at=AFTER_STEP_15) == KILLED
    assert trial(out, script, ends_job=True) == 0
    assert trial(out, script) == 0, read(out)
    assert (falls(out), updates(out)) == ([rung], 24 + repeated)
    assert read(out).count("the generator in C, so a failure") == 1
    check_like_plain_python(trial, out, script)


def test_the_cost_of_obstacles_is_told_again_only_if_it_grows(trial, out, script):
    first = [obstacle(rung, is_certain=False) for rung in (Rung.ANCHOR, Rung.REPLAY)]
    alike = first[1].replace("the generator in C", "a thread")
    worse = obstacle(Rung.REPLAY, is_certain=True)
    write(script, step=f"{'; '.join(first)}; epoch >= 1 and {alike}; epoch == 3 and {worse}")
    assert [trial(out, script, kill_at=AFTER_STEP_15), trial(out, script)] == [KILLED, 0], read(out)
    costs = [line.partition(",")[0] for line in read(out).splitlines() if ", so a failure" in line]
    assert costs == ["snapshots may lack the generator in C", "snapshots lack the generator in C"]


def test_a_suspicion_alone_stops_nothing(trial, out, script):
    write(script, NO_REPLAY, step=f"libc.srand48(1); {obstacle(Rung.REPLAY, is_certain=False)}")
    assert [trial(out, script, kill_at=AFTER_STEP_15), trial(out, script)] == [KILLED, 0], read(out)
    assert not falls(out)
    check_like_plain_python(trial, out, script)


def test_a_script_with_its_own_resume_does_what_it_does_without_seamark(trial, out, script):
    write(script, OWN_RESUME, end=SAVE)
    assert [trial(out, script, kill_at=at) for at in (AFTER_STEP_15, 0, 2 * 8, 0)] == [KILLED, FELL, KILLED, 0], read(
        out
    )
    assert falls(out) == [Rung.OWN_RESUME]
    plain = out.with_name("plain")
    assert [trial(plain, script, kill_at=at, resumes=False) for at in (AFTER_STEP_15, 2 * 8, 0)] == [KILLED, KILLED, 0]
    assert read(out, "result") == read(plain, "result")
    assert not list(out.glob("_seamark*"))


@pytest.mark.parametrize(
    "save",
    [
        SAVE,
        SAVE.replace("last.pt", "new.pt") + "; os.replace('new.pt', 'last.pt')",
        f"first_save = epoch == 0 or os.remove('last.pt'); {SAVE}",
    ],
    ids=["in place", "renamed", "removed"],
)
def test_the_script_does_not_resume_from_what_a_wrong_resume_has_saved(trial, out, script, save):
    write(script, OWN_RESUME, end=save)
    # The repeated step is the last of its epoch, so the script saves before the verdict.
    assert [trial(out, script, kill_at=at) for at in (2 * 18, 0, 0)] == [KILLED, FELL, 0], read(out)
    plain = out.with_name("plain")
    assert [trial(plain, script, kill_at=at, resumes=False) for at in (2 * 18, 0)] == [KILLED, 0]
    assert read(out, "result") == read(plain, "result")


def test_a_kill_before_the_verdict_leaves_no_wrong_checkpoint_either(trial, out, script):
    kills = "if os.path.exists('../kill') and epoch == 2: os.kill(os.getpid(), 9)"
    write(script, OWN_RESUME, end=f"{SAVE}\n        {kills}")
    assert trial(out, script, kill_at=2 * 18) == KILLED
    (kill := out.with_name("kill")).touch()
    assert trial(out, script) == KILLED
    kill.unlink()
    assert [trial(out, script), trial(out, script)] == [FELL, 0], read(out)
    plain = out.with_name("plain")
    assert [trial(plain, script, kill_at=at, resumes=False) for at in (2 * 18, 0)] == [KILLED, 0]
    assert read(out, "result") == read(plain, "result")


def test_a_new_job_on_an_empty_machine_falls_and_the_next_one_remembers(trial, out, script):
    write(script, end=SAVE, step="open(f'sample-{loss:.6f}.bin', 'wb').write(bytes(100))")
    variables = {CHECKPOINT_DIR: str(out.with_name("shared")), "SEAMARK_SAVE_EVERY": "0"}

    def job(*kills: int) -> list[int]:
        shutil.rmtree(out, ignore_errors=True)
        return [trial(out, script, kill_at=at, variables=variables) for at in kills]

    assert job(AFTER_STEP_15) == [KILLED]
    assert trial(out, script, ends_job=True) == 0
    assert job(0) == [FELL], read(out)
    assert trial(out, script, ends_job=True) == 0
    assert job(0, 0) == [FELL, 0], read(out)
    assert falls(out) == [Rung.ANCHOR, Rung.REPLAY]
    check_like_plain_python(trial, out, script)


def test_the_last_rung_keeps_the_state_for_the_option(trial, out, script):
    write(script, NO_REPLAY)
    assert trial(out, script, kill_at=AFTER_STEP_15) == KILLED
    for _ in range(2):
        assert trial(out, script) == ABORTED, read(out)
        assert "The state of step 15 is kept. To continue from it nevertheless, add --accept-difference" in read(out)
        (out / "terminal").unlink()
        assert trial(out, script, ends_job=True) == 0
    before = updates(out)
    assert trial(out, script, variables={"SEAMARK_ACCEPT_DIFFERENCE": "1"}) == 0, read(out)
    assert updates(out) - before == 24 - 15
    assert len(read(out, "log.csv").splitlines()) == 24


def test_a_difference_after_an_edit_stops_and_is_not_held_against_the_run(trial, out, script):
    write(script, "if os.environ.get('EDITED'): libc.srand48(2)", step="libc.srand48(1)")
    assert trial(out, script, kill_at=AFTER_STEP_15) == KILLED
    assert trial(out, script, ends_job=True) == 0
    for _ in range(2):
        assert trial(out, script, variables={"EDITED": "1"}) == ABORTED, read(out)
        assert trial(out, script, ends_job=True) == 0
    assert "after a change of the environment variable EDITED" in read(out)
    assert trial(out, script) == 0, read(out)
    assert not falls(out)
    check_like_plain_python(trial, out, script)


@pytest.mark.parametrize("leaves", ["", "if (epoch, step) == (3, 5): raise SystemExit"], ids=["its end", "an exit"])
def test_a_loop_that_ends_before_the_verdict_still_falls(trial, out, script, leaves):
    write(script, step=leaves)
    assert trial(out, script, kill_at=2 * 24) == KILLED
    assert [trial(out, script), trial(out, script)] == [FELL, 0], read(out)
    check_like_plain_python(trial, out, script)


def test_sigterm_in_a_replay_keeps_the_newest_state(trial, out, script):
    write(script, step="if os.path.exists('../stop') and step == 2: os.kill(os.getpid(), signal.SIGTERM)")
    assert [trial(out, script, kill_at=AFTER_STEP_15), trial(out, script)] == [KILLED, FELL]
    (stop := out.with_name("stop")).touch()
    assert trial(out, script) == 143, read(out)
    stop.unlink()
    assert trial(out, script, ends_job=True) == 0
    before = updates(out)
    assert trial(out, script, variables={"SEAMARK_ACCEPT_DIFFERENCE": "1"}) == 0, read(out)
    assert updates(out) - before == 24 - 15


def test_each_training_of_a_script_has_a_ladder_of_its_own(trial, out, script):
    earlier = "for _ in range(5): update(optimizer, model(torch.randn(4, 4)).square().mean())"
    write(script, earlier)
    assert trial(out, script, kill_at=2 * 5 + AFTER_STEP_15) == KILLED
    assert [trial(out, script), trial(out, script)] == [FELL, 0], read(out)
    assert updates(out) == (5 + 16) + (1 + 1) + (1 + 24)
    check_like_plain_python(trial, out, script)


LIGHTNING = """\
import ctypes, lightning, torch
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger
from parts import build, finish

class Module(lightning.LightningModule):
    def training_step(self, rows):
        loss = self.net(rows).square().mean() * ctypes.CDLL(None).lrand48() / 2**30
        self.log("loss", loss)
        return loss

    def configure_optimizers(self):
        return optimizer

ctypes.CDLL(None).srand48(1)
model = Module()
model.net, optimizer = build()
trainer = lightning.Trainer(
    accelerator="cpu", max_epochs=4, log_every_n_steps=1, enable_progress_bar=False, enable_model_summary=False,
    logger=CSVLogger("logs", flush_logs_every_n_steps=2), callbacks=[ModelCheckpoint("saves", save_last=True)],
)
trainer.fit(model, torch.utils.data.DataLoader(torch.randn(24, 4), 4), ckpt_path="last")
finish(model)
"""


@pytest.mark.long
def test_a_trainer_is_replayed_although_it_could_find_its_own_checkpoint(trial, out, script):
    script.write_text(LIGHTNING)
    assert [trial(out, script, kill_at=at) for at in (AFTER_STEP_15, 0, 0)] == [KILLED, FELL, 0], read(out)
    assert trial(plain := out.with_name("plain"), script, resumes=False) == 0, read(plain)
    assert [name for name, _ in tree(out)] == [name for name, _ in tree(plain)], read(out)
    for name in ("result", "logs/lightning_logs/version_0/metrics.csv"):
        assert read(out, name) == read(plain, name)


WARM_UP = """\
class WarmUp(Module):
    def training_step(self, rows):
        self.log("loss", loss := self.net(rows).square().mean())
        return loss

warm = WarmUp()
warm.net, optimizer = build()
quiet = {"enable_progress_bar": False, "enable_model_summary": False, "enable_checkpointing": False}
first = lightning.Trainer(accelerator="cpu", max_epochs=1, log_every_n_steps=1, logger=trainer.logger, **quiet)
first.fit(warm, torch.utils.data.DataLoader(torch.randn(12, 4), 4))
model.net, optimizer = build()
"""


@pytest.mark.long
def test_a_replayed_trainer_keeps_the_rows_of_an_earlier_one_in_its_table(trial, out, script):
    script.write_text(LIGHTNING.replace("trainer.fit(", f"{WARM_UP}trainer.fit("))
    assert [trial(out, script, kill_at=at) for at in (AFTER_STEP_15, 0, 0)] == [KILLED, FELL, 0], read(out)
    assert trial(plain := out.with_name("plain"), script, resumes=False) == 0, read(plain)
    for name in ("result", "logs/lightning_logs/version_0/metrics.csv"):
        assert read(out, name) == read(plain, name)


TWO_LOOPS = """\
import ctypes, torch
from parts import build, finish, update
from torch.utils.tensorboard import SummaryWriter

libc = ctypes.CDLL(None)
model, optimizer = build()
table = open("log.csv", "w")


def log(board, step, value):
    board.add_scalar("value", value, step)
    print(step, value, sep=",", file=table, flush=True)
    with open("rows.csv", "a") as rows:
        print(step, value, sep=",", file=rows)


for stage in range(2):
    libc.srand48(1)
    model, optimizer = build()
    with SummaryWriter("board") as board:
        log(board, 100 * stage, -1.0)
        for step in range(1, 9):
            factor = libc.lrand48() / 2**30 if stage in {wrong} else 1
            log(board, 100 * stage + step, update(optimizer, model(torch.randn(4, 4)).square().mean() * factor))
        log(board, 100 * stage + 9, -2.0)
finish(model)
"""


@pytest.mark.parametrize("wrong", [(1,), (0, 1)], ids=["the second", "both"])
def test_a_replay_of_a_later_loop_leaves_each_point_and_row_once(trial, out, script, wrong):
    script.write_text(TWO_LOOPS.format(wrong=wrong))
    assert trial(plain := out.with_name("plain"), script, resumes=False) == 0, read(plain)
    assert trial(out, script, kill_at=2 * 14) == KILLED
    codes = [trial(out, script)]
    while codes[-1] == FELL and len(codes) <= len(wrong):
        codes.append(trial(out, script))
    assert codes[-2:] == [FELL, 0], read(out)
    assert sorted(curves_in(out / "board")) == sorted(curves_in(plain / "board")), read(out)
    assert all(read(out, name) == read(plain, name) for name in ("log.csv", "rows.csv", "result")), read(out)
    assert not list(out.rglob("*.before-step-*"))
