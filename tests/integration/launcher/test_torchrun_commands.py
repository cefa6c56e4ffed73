"""Commands for torchrun run with ``seamark run`` in the place of ``torchrun``, with small scripts, on two agents."""

from __future__ import annotations

import json
import shlex
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from support.proofs import size
from support.standalone import SEAMARK, wait_for
from support.suite import Suite, free_ports, suite
from support.torchrun_commands import COMMANDS, Command

pytestmark = [pytest.mark.suite]

REPORT = """
import json, os, pathlib, sys, time

here, rank = pathlib.Path(os.environ["HERE"]), os.environ["RANK"]
print("rank", rank, "speaks", flush=True)
(here / f"{rank}.new").write_text(json.dumps([sys.argv[1:], dict(os.environ)]))
(here / f"{rank}.new").rename(here / f"{rank}.json")
while not (here / "go").exists():
    time.sleep(0.01)
"""
PROGRAM = f'#!/bin/sh\nexec {shlex.quote(sys.executable)} main.py "$@"\n'


@pytest.fixture(scope="module")
def two(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Suite]:
    """Two agents with eight places each."""
    with suite(tmp_path_factory.mktemp("r"), agents=2, slots=8) as made:
        yield made


@pytest.fixture
def scripts(tmp_path: Path) -> Path:
    (tmp_path / "package").mkdir()
    for name in ("main.py", "train.py", "package/train.py"):
        (tmp_path / name).write_text(REPORT)
    (tmp_path / "program.sh").write_text(PROGRAM)
    (tmp_path / "program.sh").chmod(0o755)
    return tmp_path


@pytest.mark.proof
@pytest.mark.parametrize(
    "command", size([command for command in COMMANDS if command.often], COMMANDS), ids=lambda command: command.line
)
def test_a_command_for_torchrun_runs(two: Suite, scripts: Path, command: Command) -> None:
    hosts = 2 if command.job else 1
    (port,) = free_ports(1)
    with ExitStack() as running:
        started = [
            running.enter_context(
                subprocess.Popen(
                    [*SEAMARK, "run", "--verbose", "--preload", "none", *words(command, host, port)],
                    env=two.env | {"HERE": str(scripts)},
                    cwd=scripts,
                    stdout=running.enter_context((scripts / f"out-{host}").open("w")),
                    stderr=running.enter_context((scripts / f"err-{host}").open("w")),
                )
            )
            for host in range(hosts)
        ]
        said = [scripts / f"err-{host}" for host in range(hosts)]
        try:
            wait_for("each command to follow its job", lambda: all("\njob " in f"\n{one.read_text()}" for one in said))
            wait_for("all ranks", lambda: len([*scripts.glob("*.json")]) == command.ranks)
            (scripts / "go").touch()
            codes = [process.wait(60.0) for process in started]
        except AssertionError as error:
            raise AssertionError(f"{error}\n{''.join(one.read_text() for one in said)}\n{two.logs()}") from None
        finally:
            for process in started:
                process.terminate()
    assert codes == [0] * hosts, "".join(one.read_text() for one in said)
    check_ranks(command, scripts, words(command, 0, port))
    shown = (scripts / "out-0").read_text().splitlines()
    if "--tee 3" in command.line:
        only = next(word for word in words(command, 0, port) if word in ("0", "1") or word.endswith("filter=0"))[-1]
        assert shown == [f"[{'rank' if 'role' in command.line else 'default'}{only}]:rank {only} speaks"]


def words(command: Command, host: int, port: int) -> list[str]:
    return shlex.split(command.line.format(host=host, port=port))


def check_ranks(command: Command, scripts: Path, line: list[str]) -> None:
    """Each rank has the arguments of the script, and the variables of torchrun."""
    script = next(n for n, word in enumerate(line) if word.endswith((".py", ".sh")) or word == "package.train")
    for rank in range(command.ranks):
        arguments, env = json.loads((scripts / f"{rank}.json").read_text())
        assert arguments == [word.replace("${local_rank}", str(rank)) for word in line[script + 1 :]]
        workers = command.workers or 8
        assert env["RANK"] == env["ROLE_RANK"] == str(rank)
        assert env["WORLD_SIZE"] == env["ROLE_WORLD_SIZE"] == str(command.ranks)
        assert env["LOCAL_WORLD_SIZE"] == str(workers)
        assert (env["GROUP_RANK"], env["GROUP_WORLD_SIZE"]) == (str(rank // workers), str(command.ranks // workers))
        assert env["LOCAL_RANK"] == ("0" if "virtual" in command.line else str(rank % workers))
        assert env["ROLE_NAME"] == ("rank" if "--role rank" in command.line else "default")
        assert env["TORCHELASTIC_USE_AGENT_STORE"] == "False"
        assert env.keys() >= {"MASTER_ADDR", "MASTER_PORT", "TORCHELASTIC_ERROR_FILE", "TORCHELASTIC_RUN_ID"}
        if ports := [word.partition("=")[2] for word in line if word.startswith("--master_port=")]:
            assert [env["MASTER_PORT"]] == ports
        if command.job and "rdzv_id" in command.line:
            assert env["TORCHELASTIC_RUN_ID"] == command.job
