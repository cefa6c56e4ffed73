"""However a job ends, its newest good step reaches the disk, the last lines say so, and the same command goes on."""

from __future__ import annotations

import json
import os
import random
import re
import signal
import subprocess
import sys
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import psutil
import pytest

from support.checkout import PROGRAMS
from support.host_memories import holders, memory_file
from support.proofs import SEED, size
from support.standalone import standalone, torchrun, wait_for
from support.suite import free_ports, small_disk, suite

pytestmark = [pytest.mark.integration, pytest.mark.proof, pytest.mark.timeout(1_800)]

SCRIPT, STEPS, PATIENCE = PROGRAMS / "train_until_ended.py", 60, 240.0
BY_ITSELF = ["an exception", "exit code 3", "a bad step", "a hang"]
BY_OTHERS = ["Ctrl-C", "SIGTERM", "SIGTERM to all, as from Slurm", "cancel", "down"]
MOMENTS = ["a step", "an evaluation", "a save", "a restore"]


class Training:
    """The runs of one command, with two ranks on one host, or one on each of three."""

    def __init__(self, home, entry, hosts=1):
        self.home, self.out, self.entry, self.hosts, self.ranks = home, home / "out", entry, hosts, max(2, hosts)
        self.directory, self.runs = self.out / "saved", 0
        self.out.mkdir()

    def numbers(self, name):
        return list(map(int, (self.out / name).read_text().split()))

    @contextmanager
    def run(self, ending="", moment="", step=-1, *, daemons=None, save_timeout=8, **more):
        for name in ("begun", "reached", "killed"):
            (self.out / name).unlink(missing_ok=True)
        (self.out / "plan").write_text(json.dumps([ending, moment, step]))
        self.runs += 1
        nodes = self.hosts if daemons else 1
        options = ["--nnodes", str(nodes), "--nproc-per-node", str(self.ranks // nodes), "--shutdown-timeout", "2"]
        options += ["--max-restarts", str(int(moment == "a restore" or ending == "a bad step") * self.ranks)]
        options += ["--env", f"SEAMARK_SAVE_TIMEOUT={save_timeout}", *["--auto-resume"] * (self.entry == "trainer")]
        options += ["--env", "SEAMARK_IDLE_TIMEOUT=2"] * (ending == "a hang")
        more |= {"script": SCRIPT, "arguments": (str(self.out), self.entry, str(STEPS), str(self.directory))}
        home, more["name"] = self.home / str(self.runs), f"run{self.runs}"
        with closing(daemons.run(home, *options, **more)) if daemons else standalone(home, *options, **more) as run:
            yield run

    def wait_reached(self, run):
        """Returns the name of the memory of rank 0."""
        reached = self.out / "reached"
        pid = wait_for(run.name, lambda: run.check_alive() or (reached.exists() and reached.read_text()), PATIENCE)
        return os.readlink(memory_file(int(pid)))

    def assert_plain_result(self, first):
        with self.run() as run:
            assert run.finish(PATIENCE) == 0, run.text() + run.logs()
        assert self.numbers("begun")[0] == first
        assert not list(self.directory.glob("**/snapshot_*"))
        (plain := self.home / "plain").mkdir()
        torchrun(SCRIPT, str(plain), "trainer" if self.entry == "trainer" else "plain", str(STEPS), ranks=self.ranks)
        assert (self.out / "result").read_text() == (plain / "result").read_text()


def step_on_disk(run):
    found = re.findall(r"on the disk is step (\d+)", (run.home / "output").read_text())
    return int(found[-1]) if found else 0


def end(run, ending, daemons):
    if ending in ("cancel", "down"):
        daemons.command(ending, *[run.name] * (ending == "cancel"))
        return
    own = psutil.Process(run.process.pid)
    keepers = daemons.keepers(run.name) if daemons else own.children()
    others = [process for keeper in keepers for process in (keeper, *keeper.children())] if "Slurm" in ending else []
    for process in (own, *others):
        with suppress(psutil.NoSuchProcess):
            process.send_signal(signal.SIGINT if ending == "Ctrl-C" else signal.SIGTERM)


def go_through(training, endings, daemons):
    saved = 0
    for ending, moment in endings:
        used = daemons if training.hosts > 1 or ending in ("cancel", "down") else None
        with training.run(ending, moment, saved + 4, daemons=used) as run:
            if memory := ending in BY_OTHERS and training.wait_reached(run):
                end(run, ending, used)
            assert run.finish(PATIENCE) != 0
        assert training.numbers("begun")[0] == saved
        saved, finished = step_on_disk(run), training.numbers("finished")[-1]
        print(f"{ending} in {moment}: {finished} steps are finished, and {saved} are on the disk")
        # At SIGTERM, call.live ends in the commit, before the script notes that step.
        least = -1 if training.entry == "live" else 0
        assert least <= finished - saved <= 1, (run.home / "output").read_text() + run.logs()
        wait_for("the end of the memory", lambda: not (memory and holders(memory)))
    training.assert_plain_result(saved)


def test_a_job_that_gives_up_or_is_stopped_in_an_evaluation_goes_on_from_there(tmp_path):
    go_through(Training(tmp_path, "track"), [("an exception", "a step"), ("SIGTERM", "an evaluation")], None)


@pytest.mark.slow
@pytest.mark.parametrize("entry", size(["live"], ["track", "live", "trainer"]))
@pytest.mark.parametrize("hosts", size([3], [1, 3]))
def test_each_ending_at_a_random_moment(entry, hosts, tmp_path_factory):
    chance = random.Random(f"{SEED} {entry} {hosts}")
    endings = [
        # A rank that writes never counts as hanging, and one before its first step only after minutes.
        (ending, chance.choice(MOMENTS[:2] if ending == "a hang" else MOMENTS))
        for ending in size(["exit code 3", "down"], BY_ITSELF + BY_OTHERS)
    ]
    with suite(tmp_path_factory.mktemp("s"), agents=hosts, slots=2) as daemons:
        go_through(Training(tmp_path_factory.mktemp("t"), entry, hosts), endings, daemons)


@pytest.mark.slow
@pytest.mark.parametrize("trouble", ["a killed writer", "a dead mount", "a second Ctrl-C", "a full disk"])
def test_a_last_save_that_fails_ends_the_job_in_time_and_leaves_the_older_one(trouble, tmp_path):
    training = Training(tmp_path, "track")
    training.directory.mkdir()
    with small_disk(training.directory, "4m") as (holder, enter):
        disk = Path(f"/proc/{holder}/root{training.directory}")
        with training.run("an exception", "a step", 4, prefix=enter) as run:
            assert (run.finish(PATIENCE), step_on_disk(run)) == (1, 4)
        limit = 2 if trouble == "a dead mount" else 200
        with training.run("Ctrl-C", "an evaluation", 9, prefix=enter, save_timeout=limit) as run:
            memory = training.wait_reached(run)
            if trouble == "a full disk":
                with pytest.raises(OSError, match="No space"):
                    (obstacle := disk / "filler").write_bytes(bytes(4 << 20))
            else:
                # The writer opens this file first, and then waits as it would for a server that is gone.
                (obstacle := disk / ".seamark-unfinished/job").unlink()
                os.mkfifo(obstacle)
            run.process.send_signal(signal.SIGINT)
            if trouble in ("a killed writer", "a second Ctrl-C"):
                writer = wait_for("the writer", lambda: next(filter(is_writer, run.keeper().children()), None))
                wait_for("the end of the ranks", lambda: not psutil.pid_exists(training.numbers("reached")[0]))
                writer.kill() if trouble == "a killed writer" else run.process.send_signal(signal.SIGINT)
            assert (run.finish(), step_on_disk(run)) == (130, 4), run.text()
            # Rank 1 may have finished the step in which rank 0 evaluates.
            assert re.search("[56] finished steps are lost", run.text())
        assert not holders(memory)
        obstacle.unlink()
        with training.run(prefix=enter) as run:
            assert (run.finish(PATIENCE), training.numbers("begun")[0]) == (0, 4)


def is_writer(process):
    with suppress(psutil.Error):
        return "seamark._storage.last_save" in process.cmdline()
    return False


@pytest.mark.slow
def test_hosts_that_do_not_share_the_directory_are_named_at_the_start_and_by_a_later_run(tmp_path, tmp_path_factory):
    training = Training(tmp_path, "track", hosts=3)
    training.directory = Path("own")
    with suite(tmp_path_factory.mktemp("s"), agents=3, slots=1) as daemons:
        with training.run("SIGTERM", "an evaluation", 4, daemons=daemons) as run:
            training.wait_reached(run)
            wait_for("the note", lambda: "the hosts don't share own" in run.text())
            end(run, "SIGTERM", daemons)
            assert run.finish(PATIENCE) == 143
        assert step_on_disk(run) == 4
        with training.run("exit code 3", "an evaluation", 8, daemons=daemons) as run:
            assert (run.finish(PATIENCE), training.numbers("begun")[0]) == (3, 4)
        for rank in (1, 2):
            (training.out / f"disk{rank}").rename(training.out / f"away{rank}")
        with training.run(daemons=daemons) as run:
            assert run.finish(PATIENCE) == 0
            assert (
                "only parts of step 8, so the training begins at step 0. Probably the hosts don't share" in run.text()
            )


@pytest.mark.slow
def test_ranks_without_daemons_make_the_last_save_too(tmp_path):
    training = Training(tmp_path, "live")
    (training.out / "plan").write_text(json.dumps(["exit code 3", "an evaluation", 4]))
    monitored = (
        "from seamark.autorestart import fork_and_monitor; fork_and_monitor(); import runpy, sys; sys.argv.pop(0)"
    )
    command = [
        sys.executable,
        "-c",
        f"{monitored}; runpy.run_path(sys.argv[0])",
        SCRIPT,
        training.out,
        "live",
        str(STEPS),
    ]
    env = os.environ | {"WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_ports(5)[0])}
    ranks = [subprocess.Popen(command, env=env | {"RANK": rank}, stderr=subprocess.PIPE, text=True) for rank in "01"]
    try:
        said, _ = (rank.communicate(timeout=PATIENCE)[1] for rank in ranks)
    finally:
        for rank in ranks:
            rank.kill()
    # The end may come before the vote on the snapshot of step 5.
    saved = 5 if "step 5 is in" in said else 4
    assert (
        f"{saved} is in {training.directory}, where the same command goes on; finished steps lost: {5 - saved}" in said
    )
    training.assert_plain_result(saved)
