"""A notice that the host goes away is what SIGTERM to the agent is: checkpoints, ranks that leave, exit code 143."""

from __future__ import annotations

import json
import re
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from support.mock_clouds import mock_cloud
from support.proofs import size
from support.standalone import wait_for
from support.suite import Suite, suite

pytestmark = pytest.mark.suite

SCRIPT = """
import os, pathlib, signal, subprocess, sys, time
HERE = pathlib.Path(__file__).parent
loader = subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE)

def asked(*_):
    assert loader.communicate(b"a batch")[0] == b"a batch", "the last step needs the rank's other processes"
    (HERE / "asked").write_text("a checkpoint")
    sys.exit(143)

signal.signal(signal.SIGTERM, asked)
with open(HERE / "began", "a") as file:
    print(os.getpid(), file=file)
while not (HERE / "finish").exists():
    time.sleep(0.01)
"""
SAVE = size(1, 50)
"""Seconds. The long form takes more than a worker gets without a notice."""
SAVES_SLOWLY = f"    time.sleep({SAVE}); (HERE / 'saved').touch(); sys.exit(143)"


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Callable[[str], Suite]]:
    with ExitStack() as stack:

        def make(notice: str) -> Suite:
            settings = {"SEAMARK_AGENT_PREEMPTION_NOTICE": notice}
            return stack.enter_context(suite(tmp_path / "s", agents=1, slots=2, env=settings))

        yield make


def test_a_file_drains_the_node_and_ends_its_agent(start: Callable[[str], Suite], tmp_path: Path) -> None:
    one = start(str(tmp_path / "notice"))
    (tmp_path / "script.py").write_text(SCRIPT)
    run = one.run(tmp_path / "job", "--preload", "none", "--max-restarts", "0", script=tmp_path / "script.py")
    supervisord = one.state / "log" / "supervisord.log"
    try:
        wait_for("its worker", (tmp_path / "began").exists)
        (tmp_path / "notice").write_text("reclaimed at noon")
        wait_for("its checkpoint", (tmp_path / "asked").exists)
        wait_for("its exit", lambda: "exited: agent-0 (exit status 143; expected)" in supervisord.read_text())
        log = (one.state / "log" / "agent-0.log").read_text()
        assert f"preemption notice {tmp_path}/notice: reclaimed at noon: this agent stops its workers and exits" in log
        wait_for("the job to wait", lambda: "waits for 1 node " in run.text())
        assert one.programs()["agent-0"].pid == 0, "143 is an end that is meant"
        (tmp_path / "notice").unlink()
        one.command("up")
        wait_for("another worker", lambda: len((tmp_path / "began").read_text().splitlines()) == 2)
        (tmp_path / "finish").touch()
        assert run.finish() == 0, run.text() + run.logs()
    finally:
        run.close()


@pytest.mark.proof
def test_status_shows_a_cloud_that_refuses_and_a_worker_gets_the_time_of_its_notice(
    start: Callable[[str], Suite], tmp_path: Path
) -> None:
    (tmp_path / "script.py").write_text(SCRIPT.replace("    sys.exit(143)", SAVES_SLOWLY))
    with mock_cloud("aws") as cloud:
        cloud.refusal = 403
        daemons = start(cloud.source)

        def problems() -> list[str]:
            return list(json.loads(daemons.call("status", "--json").stdout)["problems"])

        wait_for("the problem", lambda: any("with status 403" in problem for problem in problems()))
        cloud.refusal = 0
        wait_for("the end of the problem", lambda: not problems())
        run = daemons.run(tmp_path / "job", "--preload", "none", script=tmp_path / "script.py")
        try:
            wait_for("its worker", (tmp_path / "began").exists)
            cloud.interrupt_spot(time.time() + 120.0)
            wait_for("its checkpoint", (tmp_path / "saved").exists, SAVE + 60.0)
            log = daemons.state / "log" / "supervisord.log"
            wait_for("its exit", lambda: "exited: agent-0 (exit status 143; expected)" in log.read_text())
        finally:
            run.close()
    said = re.search(r"spot instance: terminate: .* have (\d+) s", (daemons.state / "log/agent-0.log").read_text())
    assert said is not None
    assert 90 < int(said[1]) <= 115
