"""What ``seamark up`` waits for after the daemons of this host have started."""

from __future__ import annotations

import socket
from pathlib import Path

import pytest

from seamark._protocol.messages import CoordinatorStatus, NodeStatus
from seamarkd.cli.suite import up
from seamarkd.config.loading import load
from seamarkd.remote.errors import CommandError


def status(*nodes: str) -> CoordinatorStatus:
    here = [NodeStatus(node, 4, 0, host="127.0.0.1") for node in nodes]
    return CoordinatorStatus(0, 1, "seamark", 1, 60.0, "", here, [], {})


@pytest.mark.parametrize(
    ("has_head", "answers", "said"),
    [
        pytest.param(True, ["no answer", status("a"), status("a", "a-1")], "", id="its own head is being started"),
        pytest.param(False, [status(), status("a", "a-1")], "", id="the head of another host"),
        pytest.param(False, ["no answer"], "a, a-1 did not reach the coordinator yet: no answer", id="no head yet"),
    ],
)
def test_up_waits_until_the_coordinator_knows_the_agents(
    has_head: bool,
    answers: list[CoordinatorStatus | str],
    said: str,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    left = iter(answers)
    monkeypatch.setattr(up, "ask_one", lambda address, answer, key: next(left))
    monkeypatch.setattr(up, "POLL", 0.0)
    up._wait_for_agents(load(None, {}, {"agent.node": "a"}), 2, has_head=has_head)
    assert list(left) == []
    told = capsys.readouterr().err
    assert said in told
    assert bool(told) == bool(said)


def test_a_former_head_that_is_back_is_told_to_start_only_an_agent(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as new_head:
        settings = load(None, {}, {"coordinator.address": f"tcp://127.0.0.1:{new_head.getsockname()[1]}"})
        with pytest.raises(CommandError, match="start only an agent here: --roles agent"):
            up._check_unused(settings, ("coordinator",), 1, tmp_path)
