"""A keeper is killed: its workers live on, and how each of them ends is told, as far as anybody can know it."""

from __future__ import annotations

import contextlib
import os
import platform
import resource
import signal
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from seamarkd.agent.host.state_directory import JobRecord, JobRecords
from seamarkd.agent.rules.state import Job
from support.job_specs import job_spec
from support.standalone import Run, wait_for
from support.suite import Suite, suite, watches

pytestmark = pytest.mark.suite

SCRIPT = """
import os, pathlib, sys, time

here = pathlib.Path(__file__).parent
life = os.environ["TORCHELASTIC_RESTART_COUNT"]
(here / f"{life}.new").write_text(str(os.getpid()))
(here / f"{life}.new").rename(here / f"pid-{life}")
end = here / f"end-{life}"
while not end.exists() or not end.read_text():
    time.sleep(0.01)
sys.exit(int(end.read_text()))
"""
HELD = """
import os, pathlib, time

here = pathlib.Path(__file__).parent
with (here / "imports").open("a") as file:
    print(os.getpid(), file=file)
if (here / "hold").exists():
    (here / "hold").unlink()
    while not (here / "release").exists():
        time.sleep(0.01)
"""
# Starts a helper in a session of its own, in its first life, and says in the next whether that lives.
HELPED = """
import os, pathlib, subprocess

here = pathlib.Path(__file__).parent
if (here / "helper").exists():
    try:
        state = pathlib.Path(f"/proc/{(here / 'helper').read_text()}/stat").read_text().split()[2]
    except FileNotFoundError:
        state = "gone"
    (here / "met").write_text(state)
else:
    (here / "helper").write_text(str(subprocess.Popen(["sleep", "600"], start_new_session=True).pid))
"""
KEEPS_EXITS = tuple(int(part) for part in platform.release().split("-")[0].split(".")[:2]) >= (6, 15)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Suite]:
    with suite(tmp_path_factory.mktemp("k"), agents=1, slots=1) as made:
        yield made


@pytest.fixture
def run(cluster: Suite, tmp_path: Path) -> Iterator[Run]:
    """One rank whose restarts begin anew, in a directory of its own."""
    (tmp_path / "script.py").write_text(SCRIPT)
    options = ("--preload", "none", "--max-restarts", "1", "--log-dir", str(tmp_path / "logs"))
    made = cluster.run(tmp_path, *options, name=tmp_path.name, script=tmp_path / "script.py")
    yield made
    made.close()


def life(run: Run, number: int) -> int:
    """The process of the rank after so many restarts."""
    path = run.home / f"pid-{number}"
    return int(wait_for(f"life {number} of the rank", lambda: path.exists() and path.read_text()))


def lose_keeper(cluster: Suite, run: Run) -> None:
    (keeper,) = cluster.keepers(run.name)
    keeper.kill()


def socket_of(keeper: psutil.Process) -> Path:
    words = keeper.cmdline()
    return Path(words[words.index("--socket") + 1])


def end(run: Run, number: int, code: int) -> None:
    (run.home / f"end-{number}").write_text(str(code))


def stores(cluster: Suite) -> list[psutil.Process]:
    """The TCPStore services of this suite's jobs that serve."""
    found = []
    for process in psutil.process_iter():
        with contextlib.suppress(psutil.Error):
            own = process.environ().get("XDG_STATE_HOME") == cluster.env["XDG_STATE_HOME"]
            if own and "torch.distributed.TCPStore" in process.cmdline() and process.status() != psutil.STATUS_ZOMBIE:
                found.append(process)
    return found


def told(run: Run, sentence: str) -> None:
    """Waits until that is how the rank has ended."""

    def is_told() -> bool:
        return sentence in {one["failures"][0]["cause"]["text"] for one in run.incidents()}

    try:
        wait_for(repr(sentence), is_told)
    except AssertionError as error:
        raise AssertionError(f"{error}: {run.incidents()}") from None


def test_the_agent_tells_how_a_worker_without_a_keeper_ends(cluster: Suite, run: Run) -> None:
    life(run, 0)
    lose_keeper(cluster, run)
    end(run, 0, 43)
    life(run, 1)
    if KEEPS_EXITS:
        told(run, "exited with code 43")
    lose_keeper(cluster, run)
    end(run, 1, 0)
    assert run.finish() == (0 if KEEPS_EXITS else 1), run.text()


def test_what_a_worker_without_a_keeper_left_is_gone_before_the_next_one_runs(cluster: Suite, tmp_path: Path) -> None:
    (tmp_path / "script.py").write_text(HELPED + SCRIPT)
    options = ("--preload", "none", "--log-dir", str(tmp_path / "logs"))
    run = cluster.run(tmp_path, *options, name=tmp_path.name[-20:], script=tmp_path / "script.py")
    try:
        pid = life(run, 0)
        lose_keeper(cluster, run)
        os.kill(pid, signal.SIGKILL)
        life(run, 1)
        assert (tmp_path / "met").read_text() in ("Z", "gone")
        end(run, 1, 0)
        assert run.finish() == 0, run.text()
    finally:
        run.close()


def test_an_agent_started_anew_takes_up_a_worker_without_a_keeper(cluster: Suite, run: Run) -> None:
    pid = life(run, 0)
    with cluster.without("agent-0"):
        lose_keeper(cluster, run)
    (worker,) = wait_for("the rank", lambda: cluster.status()["coordinator"]["members"].get(run.name))
    assert (worker["pid"], worker["alive"]) == (pid, True)
    wait_for("the agent to watch it", lambda: watches(cluster.programs()["agent-0"].pid, pid))
    end(run, 0, 44)
    if KEEPS_EXITS:
        told(run, "exited with code 44")
    life(run, 1)
    end(run, 1, 0)
    assert run.finish() == 0, run.text()


@pytest.mark.parametrize("has_socket", [True, False])
def test_a_keeper_that_does_not_answer_keeps_no_agent_from_serving(cluster: Suite, run: Run, has_socket: bool) -> None:
    pid = life(run, 0)
    (keeper,) = cluster.keepers(run.name)
    keeper.suspend()
    if not has_socket:
        socket_of(keeper).unlink()
    cluster.kill("agent-0")
    cluster.wait_healthy()
    (worker,) = cluster.status()["coordinator"]["members"][run.name]
    assert (worker["pid"], worker["alive"]) == (pid, True)
    wait_for("the end of that keeper", lambda: keeper not in cluster.keepers(run.name))
    assert psutil.pid_exists(pid), "its worker lives on"
    wait_for("the agent to watch it", lambda: watches(cluster.programs()["agent-0"].pid, pid))
    end(run, 0, 46)
    life(run, 1)
    if KEEPS_EXITS:
        told(run, "exited with code 46")
    end(run, 1, 0)
    assert run.finish() == 0, run.text()


def test_an_agent_without_descriptors_ends_a_job_and_can_run_another_of_its_name(cluster: Suite, run: Run) -> None:
    pid = life(run, 0)
    agent = cluster.programs()["agent-0"].pid
    usual = resource.prlimit(agent, resource.RLIMIT_NOFILE)
    used = {int(fd) for fd in os.listdir(f"/proc/{agent}/fd")}
    resource.prlimit(agent, resource.RLIMIT_NOFILE, (min(set(range(len(used) + 1)) - used), usual[1]))
    try:
        cluster.command("cancel", run.name)
        run.finish()
        wait_for("the rank's end", lambda: not psutil.pid_exists(pid))
        wait_for("the keeper's end", lambda: not cluster.keepers(run.name))
    finally:
        resource.prlimit(agent, resource.RLIMIT_NOFILE, usual)
    (run.home / "pid-0").unlink()
    again = cluster.run(
        run.home, "--preload", "none", "--log-dir", str(run.home / "logs"), name=run.name, script=run.home / "script.py"
    )
    life(again, 0)
    end(again, 0, 0)
    assert again.finish() == 0, again.text()
    again.close()


def held(cluster: Suite, home: Path) -> Run:
    """One rank with a keeper that waits in its imports for a file ``release`` if it finds a file ``hold``."""
    (home / "script.py").write_text(SCRIPT)
    (home / "held.py").write_text(HELD)
    (home / "hold").touch()
    options = ("--preload", "held", "--max-restarts", "1", "--log-dir", str(home / "logs"))
    env = cluster.env | {"PYTHONPATH": str(home)}
    return Run(home, *options, env=env, name=home.name, script=home / "script.py")


@pytest.fixture
def importing(cluster: Suite, tmp_path: Path) -> Iterator[Run]:
    with contextlib.closing(held(cluster, tmp_path)) as made:
        yield made


def kill_importing_keeper(run: Run) -> None:
    wait_for("a keeper to import", lambda: not (run.home / "hold").exists())
    os.kill(int((run.home / "imports").read_text().split()[-1]), signal.SIGKILL)


def test_a_keeper_that_is_killed_while_it_imports_is_started_again(importing: Run) -> None:
    kill_importing_keeper(importing)
    life(importing, 0)
    end(importing, 0, 1)
    assert importing.finish() == 1, importing.text()
    assert not (importing.home / "pid-1").exists(), "the keeper has used up the job's only restart"


def test_so_is_one_that_takes_the_place_of_another(cluster: Suite, importing: Run) -> None:
    """Nobody waits for it: the worker lives."""
    kill_importing_keeper(importing)
    life(importing, 0)
    (importing.home / "hold").touch()
    lose_keeper(cluster, importing)
    kill_importing_keeper(importing)
    wait_for("another keeper", lambda: len((importing.home / "imports").read_text().split()) == 4)
    end(importing, 0, 0)
    assert importing.finish() == 0, importing.text()


def test_a_keeper_that_no_record_names_is_found_without_its_socket(cluster: Suite, tmp_path: Path) -> None:
    """Its agent has ended while it imported. If it were forgotten, it would stop its workers an hour later."""
    with contextlib.closing(held(cluster, tmp_path)) as run:
        wait_for("a keeper to import", lambda: not (tmp_path / "hold").exists())
        (keeper,) = cluster.keepers(run.name)
        with cluster.without("agent-0"):
            socket_of(keeper).unlink()
        (tmp_path / "release").touch()
        assert psutil.Process(life(run, 0)).parent() == keeper
        assert (tmp_path / "imports").read_text().split() == [str(keeper.pid)]
        end(run, 0, 0)
        assert run.finish() == 0, run.text()


def test_a_keeper_listens_again_if_its_socket_was_removed_while_it_imported(cluster: Suite, importing: Run) -> None:
    wait_for("a keeper to import", lambda: not (importing.home / "hold").exists())
    (keeper,) = cluster.keepers(importing.name)
    socket = socket_of(keeper)
    socket.unlink()
    (importing.home / "release").touch()
    assert psutil.Process(life(importing, 0)).parent() == keeper
    assert socket.is_socket()
    end(importing, 0, 0)
    assert importing.finish() == 0, importing.text()


def test_an_agent_that_ended_before_it_had_started_a_jobs_keeper_starts_it_next_time(
    cluster: Suite, tmp_path: Path
) -> None:
    """So an agent ends when it drains, and the coordinator has not heard of it yet."""
    (agent,) = (cluster.state / "agents").iterdir()
    with cluster.without("agent-0"):
        JobRecords(agent / "jobs").write(JobRecord(Job(tmp_path.name, job_spec(tmp_path.name)), ""))
    (tmp_path / "script.py").write_text("print('runs')")
    run = cluster.run(tmp_path, "--preload", "none", name=tmp_path.name, script=tmp_path / "script.py")
    try:
        assert run.finish() == 0, run.text()
    finally:
        run.close()


def test_what_nobody_saw_is_said_to_be_unknown(cluster: Suite, run: Run) -> None:
    pid = life(run, 0)
    with cluster.without("agent-0"):
        lose_keeper(cluster, run)
        end(run, 0, 45)
        wait_for("the rank's end", lambda: not Path(f"/proc/{pid}").exists())
    told(run, "exit status unknown: its fork server was killed first")
    life(run, 1)
    end(run, 1, 0)
    assert run.finish() == 0, run.text()


def test_the_store_of_a_lost_keeper_is_started_again_on_its_port(cluster: Suite, run: Run) -> None:
    life(run, 0)
    first = wait_for("the store", lambda: stores(cluster))
    lose_keeper(cluster, run)
    assert wait_for("another keeper", lambda: cluster.keepers(run.name))
    assert stores(cluster) == first, "it lives on"
    first[0].kill()
    second = wait_for("another store", lambda: [one for one in stores(cluster) if one.pid != first[0].pid])
    assert len(second) == 1
    end(run, 0, 0)
    assert run.finish() == 0, run.text()
    wait_for("the store's end", lambda: not stores(cluster))


def test_a_worker_that_cannot_be_started_is_one_that_has_ended(cluster: Suite, run: Run) -> None:
    """Its place is no phantom: the restart is charged, and the job ends when none is left."""
    life(run, 0)
    logs = run.home / "logs"
    logs.rename(run.home / "moved")
    logs.write_text("no directory")
    end(run, 0, 1)
    assert run.finish() == 1, run.text()
    assert "rank 0 could not be started, and the 1 restart of --max-restarts is used up" in run.text()
    assert f"can't open the log file {logs}/rank_0." in run.text()
