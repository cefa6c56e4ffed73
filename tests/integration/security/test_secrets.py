"""Marked secrets are looked for in all files, command lines and answers: while a job runs, and after its end."""

from __future__ import annotations

import contextlib
import fnmatch
import os
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import psutil
import pytest

from seamark._protocol.keys import read
from support.spot_machines import Machine, saved_steps
from support.standalone import TORCH, Run, descendants_of, standalone, wait_for
from support.suite import Suite, suite

pytestmark = pytest.mark.suite

TOKEN, PASSWORD = "marked-token-51c7", "marked-password-88e0"
SECRETS = {"API_TOKEN": TOKEN, "HTTPS_PROXY": f"http://ann:{PASSWORD}@proxy.invalid:3128"}
WHILE_IT_RUNS = ("*/coordinator.db*", "*/agents/*/jobs/job.json")
"""Files that have a job's environment until it has ended: it may have to be started again."""

SCRIPT = """
import os, pathlib, sys, time
import seamark

here = pathlib.Path(sys.argv[1])

@seamark.Wrapper()
def train(call: seamark.CallWrapper) -> None:
    (here / f"secret{os.environ['RANK']}").write_text(os.environ["SEAMARK_JOB_SECRET"])
    (here / f"rank{os.environ['RANK']}").write_text(str(os.getpid()))
    while not (here / "fail").exists():
        call.ping()
        time.sleep(0.01)
    raise seamark.RestartAbort("no answer from " + os.environ["HTTPS_PROXY"])

train()
"""


def files_with(directory: Path, secrets: list[str], *, but: tuple[str, ...] = ()) -> set[str]:
    """The files below that have one of the secrets in them."""
    found = set()
    # Unlike rglob, walk does not mind that an agent is removing a job's directories.
    for path in (Path(parent, name) for parent, _, names in os.walk(directory) for name in names):
        if any(fnmatch.fnmatch(str(path), pattern) for pattern in but):
            continue
        with contextlib.suppress(FileNotFoundError):
            if path.is_file() and any(secret.encode() in path.read_bytes() for secret in secrets):
                found.add(str(path.relative_to(directory)))
    return found


def command_lines_with(secrets: list[str]) -> list[list[str]]:
    lines = []
    for process in psutil.process_iter():
        with contextlib.suppress(psutil.Error):
            lines.append(process.cmdline())
    return [line for line in lines if any(secret in word for secret in secrets for word in line)]


def told(cluster: Suite) -> str:
    """What people are told of the suite and the job."""
    commands = ("status", "status --json", "doctor", "why job", "why job --json", "keys list")
    return "\n".join(cluster.command(*command.split(), code=None) for command in commands)


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Suite]:
    with suite(tmp_path / "s", keys=True, agents=1) as made:
        made.wait_healthy()
        yield made


def test_secrets_of_a_job_and_of_the_suite_are_nowhere_else(cluster: Suite, tmp_path: Path) -> None:
    script = tmp_path / "script.py"
    script.write_text(SCRIPT)
    of_keys = [read(path).secret for path in cluster.keys.glob("*.key")]
    secrets = [TOKEN, PASSWORD, *of_keys]
    places = [cluster.home / "run", cluster.home / "state"]

    def look(*, but: tuple[str, ...] = ()) -> None:
        assert [files_with(place, secrets, but=but) for place in places] == [set(), set()]
        assert command_lines_with(secrets) == []
        said = told(cluster)
        assert not [secret for secret in secrets if secret in said]

    before = dict(cluster.env)
    cluster.env |= SECRETS
    run = cluster.run(tmp_path / "job", "--nproc-per-node", "2", script=script, arguments=(str(tmp_path),))
    cluster.env = before
    with ExitStack() as ending:
        ending.callback(run.close)
        ranks = [tmp_path / f"rank{rank}" for rank in range(2)]
        pids = [int(wait_for("a rank to run", lambda one=one: one.exists() and one.read_text())) for one in ranks]  # type: ignore[misc]
        (of_job,) = {(tmp_path / f"secret{rank}").read_text() for rank in range(2)}
        assert len(of_job) == 64
        secrets.append(of_job)
        assert files_with(cluster.home / "state", [TOKEN]), "the job can be started again"
        look(but=WHILE_IT_RUNS)

        psutil.Process(pids[0]).kill()
        wait_for("another rank 0", lambda: ranks[0].read_text() not in ("", str(pids[0])))
        cluster.kill("coordinator", "lighthouse", "agent-0")
        cluster.wait_healthy()
        look(but=WHILE_IT_RUNS)

        (tmp_path / "fail").touch()
        assert run.finish() == 3, run.text()
        assert "no answer from http://ann:***@proxy.invalid" in run.text()
        assert PASSWORD not in run.text()
        # What the script itself prints is its own.
        wait_for("its environment to be removed", lambda: not files_with(places[1], [TOKEN]), 30.0)
        look(but=("*/logs/rank_*.log",))
        assert "no answer from http://ann:***@proxy.invalid" in told(cluster)


def test_a_standalone_job_leaves_no_environment(tmp_path: Path) -> None:
    script = tmp_path / "script.py"
    script.write_text(SCRIPT)
    with pytest.MonkeyPatch.context() as patched:
        for name, value in SECRETS.items():
            patched.setenv(name, value)
        with standalone(tmp_path / "s", *TORCH, script=script, arguments=(str(tmp_path),)) as run:
            assert isinstance(run, Run)
            wait_for("the rank to run", (tmp_path / "rank0").exists)
            (tmp_path / "fail").touch()
            assert run.finish() == 3, run.text()
    assert files_with(tmp_path / "s", [TOKEN, PASSWORD], but=("*/logs/rank_*.log",)) == set()


def test_a_killed_standalone_job_leaves_no_environment(tmp_path: Path) -> None:
    with Machine(
        str(tmp_path / "checkpoints"), ranks=1, pod=SECRETS | {"PET_STANDALONE": "1", "EPOCHS": "12"}
    ) as machine:
        machine.wait(lambda: saved_steps(str(tmp_path / "checkpoints")))
        processes = descendants_of(str(machine.home))
        for action in (psutil.Process.suspend, psutil.Process.kill):
            for process in processes:
                with contextlib.suppress(psutil.NoSuchProcess):
                    action(process)
        assert list(machine.home.rglob("manifest.db"))
        assert [files_with(place, [TOKEN, PASSWORD]) for place in (machine.home, tmp_path)] == [set(), set()]
        assert "killed" in machine.seamark("why")
