"""Under a real Slurm: its daemons are started here, on loopback, with two nodes (``support/slurm.py``)."""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from support.checkout import PROGRAMS, ROOT
from support.proofs import size
from support.removal import remove_in_use
from support.slurm import KILL_WAIT, Cluster, cluster, why_no_cgroups
from support.spot_machines import SCRIPT, result_in
from support.standalone import DEADLINE, torchrun, wait_for
from support.unchanged_scripts import WITH_FAULTS, WITH_TRANSFORMERS, check_same_training, train_plainly

pytestmark = [
    pytest.mark.inprocess,
    pytest.mark.proof,
    pytest.mark.waits,
]

FLAGS = ("--nodes=2", "--ntasks=4", "--kill-on-bad-exit=0", "--wait=0")
"""As docs/operate/slurm.md has them."""
EXAMPLES = ROOT / "examples"


@pytest.fixture(scope="module")
def slurm(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with cluster(tmp_path_factory.mktemp("s")) as made:
        yield made


@pytest.fixture(scope="module")
def slurm_with_cgroups(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """As most clusters follow the processes of a step."""
    if why_no_cgroups():
        pytest.skip(why_no_cgroups())
    with cluster(tmp_path_factory.mktemp("c"), cgroups=True) as made:
        yield made


class Step:
    """A job of four ranks that srun started, and what they say."""

    def __init__(self, slurm: Cluster, home: Path, *flags: str) -> None:
        self.slurm = slurm
        self.home = home
        self.script = home / "train.py"
        shutil.copy(PROGRAMS / "train_monitored.py", self.script)
        command = ("srun", *FLAGS, *flags, sys.executable, str(self.script))
        self.process = slurm.start(*command, output=home / "output")
        self.job = wait_for("the job", slurm.running)

    def said(self, slot: int, what: str = "entered") -> list[dict[str, Any]]:
        return said(self.home, slot, what)

    def wait_entered(self, iteration: int, slots: tuple[int, ...] = (0, 1, 2, 3)) -> None:
        def all_entered() -> bool:
            assert self.process.poll() is None, self.text()
            latest = [self.said(slot)[-1:] for slot in slots]
            return all(one and one[0]["iteration"] >= iteration for one in latest)

        try:
            wait_for(f"iteration {iteration}", all_entered)
        except AssertionError as error:
            raise AssertionError(f"{error}\n{self.text()}\n{self.slurm.logs()}") from None

    def text(self) -> str:
        return (self.home / "output").read_text()

    def finish(self) -> int:
        """srun's exit code, once nothing of the job is left on the nodes."""
        code = self.process.wait(90.0)
        wait_for("the nodes to be idle", self.slurm.all_idle)
        assert self.slurm.left("train.py") == []
        return code


def said(home: Path, slot: int, what: str) -> list[dict[str, Any]]:
    path = home / f"said-{slot}"
    lines = path.read_text().splitlines(keepends=True) if path.exists() else []
    return [line for line in map(json.loads, (one for one in lines if one.endswith("\n"))) if line["what"] == what]


def test_under_srun_ranks_find_each_other_and_outlive_an_exception_and_a_kill(slurm: Cluster, tmp_path: Path) -> None:
    step = Step(slurm, tmp_path)
    step.wait_entered(0)
    first = [step.said(slot)[0] for slot in range(4)]
    on = {host: [one["local"] for one in first if one["host"] == host] for host in ("n1", "n2")}
    assert first[0]["host"] == "n1"
    assert sum(map(len, on.values())) == 4
    for places in on.values():
        assert places == [[local, len(places)] for local in range(len(places))], on
    assert len({one["master"] for one in first}) == 1, "MASTER_ADDR and MASTER_PORT are from Slurm's variables"
    (tmp_path / "raise-1").touch()
    step.wait_entered(1)
    os.kill(first[3]["pid"], signal.SIGKILL)
    step.wait_entered(2)
    (tmp_path / "finish").touch()
    assert step.finish() == 0, step.text()
    for slot in range(4):
        assert [one["iteration"] for one in step.said(slot)] == [0, 1, 2]
        pids = [one["pid"] for one in step.said(slot)]
        assert pids[0] == pids[1]
        assert (pids[1] == pids[2]) == (slot != 3)
        assert [one["world"] for one in step.said(slot)] == [4, 4, 4]


@pytest.mark.long
def test_a_cancelled_job_saves_and_leaves_nothing(slurm: Cluster, tmp_path: Path) -> None:
    step = Step(slurm, tmp_path)
    step.wait_entered(0)
    slurm.command("scancel", step.job)
    assert step.finish() != 0
    assert [len(step.said(slot, "saved")) for slot in range(4)] == [1] * 4, step.text()


@pytest.mark.long
def test_a_lost_monitor_costs_its_rank_alone(slurm: Cluster, tmp_path: Path) -> None:
    step = Step(slurm, tmp_path)
    step.wait_entered(0)
    os.kill(step.said(2)[0]["monitor"], signal.SIGKILL)
    step.wait_entered(1, (0, 1, 3))
    (tmp_path / "finish").touch()
    assert step.finish() == 137, step.text()
    assert [step.said(slot)[-1]["world"] for slot in (0, 1, 3)] == [3] * 3


@pytest.mark.long
def test_with_kill_on_bad_exit_it_ends_the_step(slurm: Cluster, tmp_path: Path) -> None:
    step = Step(slurm, tmp_path, "--kill-on-bad-exit=1")
    step.wait_entered(0)
    os.kill(step.said(2)[0]["monitor"], signal.SIGKILL)
    assert step.finish() != 0


JOBS: list[Job] = []


@pytest.fixture(autouse=True)
def no_job_of_a_failed_test_stays() -> Iterator[None]:
    yield
    for job in JOBS:
        if job.slurm.queued():
            job.slurm.command("scancel", str(job.number), check=False)
            wait_for("its end", lambda slurm=job.slurm: not slurm.queued())  # type: ignore[misc]
    JOBS.clear()


class Job:
    """An example as a job of sbatch.

    Args:
        slurm: where it runs.
        home: its working directory, with ``script`` in it.
        example: the batch script, with options of sbatch before it.
        arguments: what the batch script gets.
        more: variables of its environment.
    """

    def __init__(self, slurm: Cluster, home: Path, example: Sequence[str], *arguments: str, **more: str) -> None:
        self.slurm = slurm
        self.home = home
        *options, name = example
        more.setdefault("PYTHON", sys.executable)
        more["PATH"] = f"{Path(sys.executable).parent}:{slurm.env['PATH']}"
        command = (*options, f"--chdir={home}", f"--output={home}/output-%a", str(EXAMPLES / name), *arguments)
        self.number = slurm.submit(*command, **more)
        JOBS.append(self)

    def text(self, task: int | None = None) -> str:
        """What it has printed; an array's task has its own."""
        path = self.home / f"output-{NO_TASK if task is None else task}"
        return path.read_text() if path.exists() else ""

    def wait_for(self, what: str, condition: Callable[[], object], deadline: float = DEADLINE) -> None:
        """While it waits or runs."""

        def true_while_it_runs() -> object:
            # The condition may become true, and the job end, between two looks.
            assert condition() or self.slurm.queued() or condition(), f"{what}: the job has ended"
            return condition()

        with self._explained():
            wait_for(what, true_while_it_runs, deadline)

    @contextmanager
    def _explained(self) -> Iterator[None]:
        """Adds to a failure what Slurm says of the job, the job's output, and Slurm's logs."""
        try:
            yield
        except AssertionError as error:
            state = self.slurm.command("scontrol", "show", "job", str(self.number), check=False)
            outputs = "\n".join(path.read_text() for path in self.home.glob("output-*"))
            raise AssertionError(f"{error}\n{state}\n{outputs}\n{self.slurm.logs()}") from None

    def finish(self, task: int | None = None) -> tuple[str, str]:
        """State and exit code, once nothing is left of any job."""
        with self._explained():
            wait_for("its end", lambda: not self.slurm.queued(), 150.0)
            wait_for("all that it started to be gone", lambda: not self.slurm.traces())
        found = self.slurm.job(self.number if task is None else f"{self.number}_{task}")
        return found["JobState"], found["ExitCode"]


NO_TASK = 4294967294
"""What %a stands for in a job that is no array's."""
ALONE = ("--ntasks-per-node=1", "slurm.sbatch")
SUITE = ("--nodes=2", "slurm_suite.sbatch")


KINDS = pytest.mark.parametrize("kind", size(["slurm"], ["slurm", "slurm_with_cgroups"]))
"""How Slurm follows the processes of a step, which decides whom it signals."""


@KINDS
def test_the_example_saves_when_it_is_asked_and_begins_anew(
    request: pytest.FixtureRequest, tmp_path: Path, kind: str
) -> None:
    slurm: Cluster = request.getfixturevalue(kind)
    shutil.copy(PROGRAMS / "train_monitored.py", tmp_path / "train.py")
    job = Job(slurm, tmp_path, ("--ntasks-per-node=2", "slurm.sbatch"), "train.py")

    def all_said(what: str, generation: str) -> bool:
        return all(any(one["generation"] == generation for one in said(tmp_path, slot, what)) for slot in range(4))

    job.wait_for("the first iteration", lambda: all_said("entered", "0"))
    slurm.command("scancel", "--signal=TERM", str(job.number))
    job.wait_for("all to save", lambda: all_said("saved", "0"))
    job.wait_for("the job to begin anew", lambda: all_said("entered", "1"))
    assert said(tmp_path, 0, "entered")[-1]["iteration"] == 0, "it has another lighthouse"
    assert slurm.job(job.number)["Restarts"] == "1"
    (tmp_path / "finish").touch()
    assert job.finish() == ("COMPLETED", "0:0"), job.text()


TASK = """
echo "life ${SLURM_RESTART_COUNT:-0}"
[ "$SLURM_ARRAY_TASK_ID" = 2 ] && [ -z "$SLURM_RESTART_COUNT" ] && exit 143
exit 0
"""


@pytest.mark.long
def test_a_task_of_an_array_begins_anew_alone(slurm: Cluster, tmp_path: Path) -> None:
    (tmp_path / "task.sh").write_text(TASK)
    array = Job(slurm, tmp_path, ("--array=1-2", "--nodes=1", *ALONE), "task.sh", PYTHON="bash")
    assert [array.finish(1), array.finish(2)] == [("COMPLETED", "0:0")] * 2
    assert array.text(1).splitlines() == ["life 0"]
    assert [line for line in array.text(2).splitlines() if line.startswith("life")] == ["life 0", "life 1"]


HEARS = """
for name in USR1 USR2 TERM; do trap "echo heard $name" $name; done
trap 'trap "" TERM; until [ -e saved ]; do sleep 0.1; done; echo saved; exit 143' TERM
echo up
until [ -e finish ]; do sleep 0.1; done
"""


@pytest.mark.parametrize("cancelled", size([True], [False, True]))
def test_what_the_batch_script_is_told_reaches_the_ranks(slurm: Cluster, tmp_path: Path, *, cancelled: bool) -> None:
    """And srun is waited for, however long they take to save."""
    (tmp_path / "hears.sh").write_text(HEARS)
    job = Job(slurm, tmp_path, ALONE, "hears.sh", PYTHON="bash")
    job.wait_for("both ranks", lambda: job.text().count("up\n") == 2)
    for name in ("USR1", "USR2"):
        slurm.command("scancel", "--batch", f"--signal={name}", str(job.number))
        job.wait_for(name, lambda name=name: job.text().count(f"heard {name}\n") == 2)  # type: ignore[misc]
    if cancelled:
        (tmp_path / "saved").touch()
        slurm.command("scancel", str(job.number))
        assert job.finish() == ("CANCELLED", "143:0")
        assert job.text().count("saved\n") == 2
        return
    slurm.command("scancel", "--batch", "--signal=TERM", str(job.number))
    time.sleep(KILL_WAIT + 2)  # nothing else tells a save that is killed from one that is waited for
    (tmp_path / "saved").touch()
    job.wait_for("its second life", lambda: job.text().count("up\n") == 4)
    assert job.text().count("saved\n") == 2
    (tmp_path / "finish").touch()
    assert job.finish() == ("COMPLETED", "0:0")


@pytest.mark.long
@pytest.mark.timeout(300)
def test_the_end_of_the_time_has_a_job_begin_anew(slurm: Cluster, tmp_path: Path) -> None:
    """Where its ranks have saved before Slurm kills."""
    (tmp_path / "saved").touch()
    (tmp_path / "hears.sh").write_text(HEARS)
    job = Job(slurm, tmp_path, ("--time=1", "--signal=USR1@1", *ALONE), "hears.sh", PYTHON="bash")
    job.wait_for("its second life", lambda: job.text().count("up\n") == 4, 170.0)
    assert "DUE TO TIME LIMIT" in job.text()
    assert job.text().count("saved\n") == 2
    (tmp_path / "finish").touch()
    assert job.finish() == ("COMPLETED", "0:0")


@pytest.mark.long
def test_the_example_outlives_a_node(slurm: Cluster, tmp_path: Path) -> None:
    (tmp_path / "rank.sh").write_text('echo up; until [ -e finish ]; do sleep 0.1; done; echo "$(hostname) finished"')
    job = Job(slurm, tmp_path, ALONE, "rank.sh", PYTHON="bash")
    job.wait_for("both ranks", lambda: job.text().count("up\n") == 2)
    slurm.command("scontrol", "update", "NodeName=n2", "State=DOWN", "Reason=test")
    job.wait_for("srun to know", lambda: "Node failure on n2" in job.text())
    (tmp_path / "finish").touch()
    job.finish()
    assert "n1 finished" in job.text()
    wait_for("the node", slurm.all_idle)


MISTYPED = """
from seamark.autorestart import fork_and_monitor
fork_and_monitor()
import argparse
print("begins")
argparse.ArgumentParser().parse_args()
"""


@pytest.mark.parametrize(
    ("example", "arguments", "code"),
    [(ALONE, ("train.py", "--stpes"), "2:0"), (SUITE, ("--nproc-pre-node", "2", "train.py"), "64:0")],
    ids=["script", "seamark run"],
)
def test_a_mistyped_option_ends_the_allocation(
    slurm: Cluster, tmp_path: Path, example: tuple[str, ...], arguments: tuple[str, ...], code: str
) -> None:
    (tmp_path / "train.py").write_text(MISTYPED)
    job = Job(slurm, tmp_path, example, *arguments)
    assert job.finish() == ("FAILED", code), job.text()
    assert job.text().count("begins") <= 2, "once on each node"


# --- with the daemons ----------------------------------------------------------------------------------------


def suite(slurm: Cluster, home: Path, *options: str, flags: tuple[str, ...] = (), **more: str) -> Job:
    """Two ranks on each node, whose script sums until it is told to finish."""
    shutil.copy(PROGRAMS / "together.py", home / "train.py")
    arguments = ("--nproc-per-node", "2", "--log-dir", str(home / "logs"), *flags, "train.py", "wrapped")
    return Job(slurm, home, (*options, *SUITE), *arguments, **more)


def entered(home: Path, rank: int) -> list[dict[str, Any]]:
    """What a rank says at each entry."""
    file = home / f"said-{rank}"
    lines = file.read_text().splitlines(keepends=True) if file.exists() else []
    return [json.loads(line) for line in lines if line.endswith("\n")]


def wait_entered(job: Job, times: int, ranks: Iterable[int] = range(4)) -> None:
    job.wait_for(f"entry {times}", lambda: all(len(entered(job.home, rank)) >= times for rank in ranks))


def test_seamark_run_in_an_allocation(slurm: Cluster, tmp_path: Path) -> None:
    """A rank is killed and replaced; the nodes have Slurm's names, and the end is the job's."""
    job = suite(slurm, tmp_path)
    wait_entered(job, 1)
    first = [entered(tmp_path, rank)[0] for rank in range(4)]
    assert {one["node"] for one in first} == {"n1", "n2"}
    os.kill(first[3]["pid"], signal.SIGKILL)
    wait_entered(job, 2)
    assert entered(tmp_path, 3)[-1]["pid"] != first[3]["pid"]
    (tmp_path / "finish").touch()
    assert job.finish() == ("COMPLETED", "0:0"), job.text()


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("script", [WITH_TRANSFORMERS])
def test_a_trainer_continues_at_its_step_in_a_new_allocation(slurm: Cluster, tmp_path: Path, script: Path) -> None:
    command = map(str, (WITH_FAULTS, tmp_path / "out", "term:7", script))
    job = Job(slurm, tmp_path, SUITE, "--nproc-per-node", "1", "--auto-resume", *command)
    job.wait_for("the result", (tmp_path / "out/result.json").exists, 600.0)
    assert job.finish() == ("COMPLETED", "0:0"), job.text()
    assert slurm.job(job.number)["Restarts"] == "1"
    assert check_same_training(tmp_path / "out", train_plainly(tmp_path / "plain", [script])) == [0]


@pytest.mark.timeout(600)
def test_srun_needs_no_option_and_a_requeued_job_resumes(slurm, tmp_path, monkeypatch):
    (hold := tmp_path / "hold").touch()
    (output := tmp_path / "output").touch()
    monkeypatch.setenv("EPOCHS", "4")
    env = {"EPOCHS": "4", "NODE_HOLD": str(hold)}
    env["PATH"] = f"{Path(sys.executable).parent}:{slurm.env['PATH']}"
    batch = ["--nodes=2", f"--chdir={tmp_path}", f"--output={output}", str(EXAMPLES / "schedulers/srun.sbatch")]
    job = str(slurm.submit(*batch, str(SCRIPT), **env))
    try:
        wait_for("step 10", lambda: "STEP 10 " in output.read_text(), 150)
        slurm.command("scancel", "--signal=TERM", job)
        wait_for("step 40", lambda: "STEP 40 " in output.read_text(), 150)
        slurm.command("scontrol", "requeue", job)
        wait_for("step 70", lambda: "STEP 70 " in output.read_text(), 150)
        hold.unlink()
        wait_for("the end", lambda: slurm.job(job)["JobState"] == "COMPLETED", 150)
    finally:
        print(text := output.read_text())
    assert slurm.job(job)["Restarts"] == "2"
    assert (text.count("STEP 1 "), text.count("RESULT ")) == (2, 2), "each rank is printed once"
    assert result_in(text) == result_in(torchrun(SCRIPT))
    wait_for("all processes to end", lambda: not slurm.traces())


CANCELLED = ("CANCELLED", "143:0")


@pytest.mark.parametrize(("end", "result"), [("cancelled", CANCELLED), *size([], [("killed", ("FAILED", "0:9"))])])
@KINDS
def test_nothing_stays_on_the_nodes(
    request: pytest.FixtureRequest, tmp_path: Path, kind: str, end: str, result: tuple[str, str]
) -> None:
    slurm: Cluster = request.getfixturevalue(kind)
    job = suite(slurm, tmp_path)
    wait_entered(job, 1)
    if end == "cancelled":
        slurm.command("scancel", str(job.number))
    else:

        def shell() -> str:
            # A child that the shell has just forked has the same command line.
            found = [line for line in slurm.left("slurm_script") if "bash " in line and "train.py" in line]
            return found[0] if len(found) == 1 else ""

        os.kill(int(wait_for("the batch script alone", shell).partition(":")[0]), signal.SIGKILL)
    assert job.finish() == result, job.text()


def test_a_failed_start_ends_the_job_and_says_why(slurm: Cluster, tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as other:
        port = other.getsockname()[1]
        job = suite(slurm, tmp_path, SEAMARK_PORT=str(port))
        state, _ = job.finish()
    assert state == "FAILED"
    assert f"n1:{port}" in job.text()


HEARING = """
import signal, sys, time
from pathlib import Path
signal.signal(signal.SIGUSR1, lambda *_: None)
signal.signal(signal.SIGUSR2, lambda *_: None)
signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
print("the handlers are set", flush=True)
while not Path("finish").exists():
    time.sleep(0.05)
"""


@pytest.mark.long
def test_suites_of_an_array_share_a_node_and_begin_anew_alone(slurm: Cluster, tmp_path: Path) -> None:
    """Each has its signals, sent to all its processes or to the batch script."""
    (tmp_path / "train.py").write_text(HEARING)
    example = ("--array=1-2", "--nodes=1", "--nodelist=n1", "slurm_suite.sbatch")
    array = Job(slurm, tmp_path, example, "--verbose", "--nproc-per-node", "1", "train.py")
    array.wait_for("both", lambda: all("the handlers are set" in array.text(task) for task in (1, 2)))
    slurm.command("scancel", "--signal=USR1", f"{array.number}_1")
    array.wait_for("SIGUSR1", lambda: "SIGUSR1 was given to 1 of 1 ranks" in array.text(1))
    slurm.command("scancel", "--batch", "--signal=USR2", f"{array.number}_2")
    array.wait_for("SIGUSR2", lambda: "SIGUSR2 was given to 1 of 1 ranks" in array.text(2))
    slurm.command("scancel", "--batch", "--signal=TERM", f"{array.number}_2")
    array.wait_for("the second life", lambda: array.text(2).count("logs in") == 2)
    (tmp_path / "finish").touch()
    assert [array.finish(1), array.finish(2)] == [("COMPLETED", "0:0")] * 2
    assert "SIGUSR2" not in array.text(1)
    assert array.text(1).count("logs in") == 1


@pytest.mark.long
def test_a_suite_outlives_a_node(slurm: Cluster, tmp_path: Path) -> None:
    job = suite(slurm, tmp_path, flags=("--nnodes", "1:2"))
    wait_entered(job, 1)
    stay = [rank for rank in range(4) if entered(tmp_path, rank)[0]["node"] == "n1"]
    slurm.lose_node("n2")
    try:
        wait_entered(job, 2, stay)
        wait_for("Slurm to know", lambda: "down" in slurm.command("sinfo", "--noheader", "--format=%T"))
        (tmp_path / "finish").touch()
        wait_for("its end", lambda: not slurm.queued())
    finally:
        slurm.start_node("n2")
    for directory in (slurm.home / "tmp").glob("seamark.*"):
        remove_in_use(directory)  # the lost host's
    assert job.finish() == ("COMPLETED", "0:0"), job.text()
    assert entered(tmp_path, stay[0])[-1]["world"] == 2


PRINTED = re.findall(r"^sbatch -.*", (EXAMPLES.parent / "docs/operate/slurm.md").read_text(), re.MULTILINE)


@pytest.mark.parametrize("command", PRINTED, ids=["srun", "alone"])
def test_what_the_guide_prints(slurm: Cluster, tmp_path: Path, command: str) -> None:
    """Typed as it stands, for one script."""
    shutil.copy(PROGRAMS / "train_monitored.py", tmp_path / "train.py")
    (tmp_path / "examples").symlink_to(EXAMPLES)
    path = f"{Path(sys.executable).parent}:{slurm.env['PATH']}"
    subprocess.run(shlex.split(command), cwd=tmp_path, env=slurm.env | {"PATH": path}, check=True)
    wait_for("all ranks", lambda: all(said(tmp_path, slot, "entered") for slot in range(4)))
    (tmp_path / "finish").touch()
    wait_for("its end", lambda: not slurm.queued())
    (output,) = tmp_path.glob("slurm-*.out")
    assert slurm.job(output.stem.removeprefix("slurm-"))["JobState"] == "COMPLETED", output.read_text()


# --- a lost node ---------------------------------------------------------------------------------------------


@pytest.mark.long
def test_a_lost_node_costs_its_ranks_alone(slurm: Cluster, tmp_path: Path) -> None:
    step = Step(slurm, tmp_path, "--no-kill")
    step.wait_entered(0)
    on = {slot: step.said(slot)[0]["host"] for slot in range(4)}
    stay = tuple(slot for slot in range(4) if on[slot] == "n1")
    slurm.lose_node("n2")
    try:
        step.wait_entered(1, stay)
        assert {step.said(slot)[-1]["world"] for slot in stay} == {len(stay)}
        wait_for("Slurm to know", lambda: "down" in slurm.command("sinfo", "--noheader", "--format=%T"))
        (tmp_path / "finish").touch()
        assert step.process.wait(90.0) == 0, "Slurm does not count what it lost itself"
    finally:
        slurm.start_node("n2")
    step.finish()
    assert [len(step.said(slot)) for slot in stay] == [2] * len(stay), step.text()
