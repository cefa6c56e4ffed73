"""Log requests on their way from a user to the agents, and the answers on their way back."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from seamark._protocol.messages import (
    LOG_PIECE,
    Beat,
    Cause,
    Failure,
    Incident,
    ListLogs,
    LogList,
    LogPiece,
    Message,
    NodeHello,
    RankLog,
    ReadLog,
    Refused,
    Slot,
)
from seamarkd.cli import rank_logs
from seamarkd.common.effects import Send
from seamarkd.coordinator.core import Coordinator
from seamarkd.coordinator.handlers.log_requests import BURST, BYTES_PER_SECOND, PATIENCE
from seamarkd.coordinator.model.cluster import NODE_SILENT
from seamarkd.coordinator.model.effects import Effect
from seamarkd.coordinator.model.failures.restart_limits import RestartBudget
from seamarkd.coordinator.model.jobs.job import Job
from seamarkd.coordinator.model.jobs.parts import Origin, Restart
from seamarkd.remote.client import REPEAT_INTERVAL
from support.job_specs import job_spec

SLOTS = [Slot(f"job/{rank}", rank, rank % 2, f"n{rank // 2}", rank // 2) for rank in range(4)]
LIST, READ = ListLogs(7, "job"), ReadLog(8, "job", 2)


def coordinator(**software: str) -> Coordinator:
    """One whose job has ranks 0 and 1 on node n0, and 2 and 3 on n1. Node n2 has nothing of it."""
    made = Coordinator(1)
    for node in ("n0", "n1", "n2"):
        made.handle(0.0, node.encode(), NodeHello(node, "i", "ipc:///a", 2, software.get(node, "seamark 0.2.0")))
    spec = job_spec(min_nodes=2, max_nodes=2, nproc_per_node=2)
    made.jobs["job"] = Job(
        spec, Origin(0.0), Restart(RestartBudget(2)), state="RUNNING", generation=0, slots=list(SLOTS)
    )
    return made


def sent(effects: list[Effect]) -> dict[bytes, Any]:
    return {effect.to: effect.message for effect in effects if isinstance(effect, Send)}


def file(rank: int, node: str, identity: str = "", generation: int = 0) -> RankLog:
    return RankLog(rank, generation, node, 10, 1.0, identity)


def answer(there: Coordinator, now: float, question: Message, *files: RankLog, node: str) -> dict[bytes, Any]:
    number = getattr(question, "request", 0)
    return sent(there.handle(now, node.encode(), LogList(number, "job", list(files), node)))


def test_all_nodes_of_a_job_are_asked_and_a_file_that_both_see_is_listed_once() -> None:
    there = coordinator()
    asked = sent(there.handle(1.0, b"person", LIST))
    assert {node: question.ranks for node, question in asked.items()} == {b"n0": [0, 1], b"n1": [2, 3]}
    shared = file(0, "n0", "same")
    assert answer(there, 1.0, asked[b"n0"], shared, file(1, "n0"), node="n0") == {}
    found = answer(there, 1.1, asked[b"n1"], replace(shared, node="n1"), file(2, "n1"), node="n1")
    assert found == {b"person": LogList(7, "job", [shared, file(1, "n0"), file(2, "n1")])}
    assert answer(there, 1.2, asked[b"n1"], node="n1") == {}, "an answer counts once"


def test_a_node_that_is_away_is_named_and_the_others_are_listed() -> None:
    there = coordinator()
    later = NODE_SILENT + 1.0
    there.handle(later, b"n1", Beat("n1", "i", 1))
    there.tick(later)
    asked = sent(there.handle(later, b"person", LIST))
    assert asked.keys() == {b"n1"}
    found = answer(there, later, asked[b"n1"], file(1, "n1"), node="n1")[b"person"]
    assert (found.files, found.missing) == ([file(1, "n1")], {"n0": "sends no heartbeat"})


def test_a_silent_agent_does_not_block_the_answer() -> None:
    there = coordinator()
    asked = sent(there.handle(1.0, b"person", LIST))
    answer(there, 1.0, asked[b"n0"], file(0, "n0"), node="n0")
    assert sent(there.handle(1.0 + PATIENCE / 2, b"person", LIST)) == {}, "a repeated question asks nobody again"
    found = sent(there.handle(1.0 + REPEAT_INTERVAL, b"person", LIST))[b"person"]
    assert (found.files, found.missing) == ([file(0, "n0")], {"n1": "its agent does not answer"})
    assert REPEAT_INTERVAL < rank_logs.FOLLOW_TIMEOUT, "who follows the logs hears it in time"


def test_a_former_node_of_the_job_is_asked_too_except_for_the_newest_logs() -> None:
    there = coordinator()
    lost = Failure("lost", "job/2", "i", 2, "n2", 0, Cause("exit"), 0.0, 0.0, 0.0, "agent")
    there.jobs["job"].incidents.incidents.append(Incident(1, "ranks", 0, [lost], [], 1, 0.0, [], {}, {}, []))
    assert sent(there.handle(1.0, b"person", LIST)).keys() == {b"n0", b"n1", b"n2"}
    assert sent(there.handle(1.0, b"person", ListLogs(8, "job", newest=True))).keys() == {b"n0", b"n1"}


def test_a_piece_comes_from_the_node_of_the_rank_and_only_from_there() -> None:
    there = coordinator()
    ((node, question),) = sent(there.handle(1.0, b"person", READ)).items()
    assert (node, question.rank, question.place) == (b"n1", 2, "")
    piece = LogPiece(question.request, "job", "n1", 2, 0, 0, 5, "hello")
    assert sent(there.handle(1.0, b"n0", replace(piece, node="n0"))) == {}
    assert sent(there.handle(1.0, b"n0", piece)) == {}, "another agent in the name of this one"
    assert sent(there.handle(1.0, b"n1", piece)) == {b"person": replace(piece, request=8)}


def test_a_read_error_of_an_agent_is_returned_with_its_reason() -> None:
    there = coordinator()
    question = sent(there.handle(1.0, b"person", READ))[b"n1"]
    piece = LogPiece(question.request, "job", "n1", 2, 0, 0, 0, "", problem="node n1 has no log of rank 2")
    assert sent(there.handle(1.0, b"n1", piece)) == {b"person": Refused(8, "BAD_REQUEST", piece.problem)}


@pytest.mark.parametrize(
    ("question", "why"),
    [
        (ReadLog(8, "job", 9), "job job has no rank 9; its nodes are: n0, n1"),
        (ReadLog(8, "job", 0, place="n2"), "job job ran nothing on node n2; its nodes are: n0, n1"),
        (ReadLog(8, "other", 0), "there is no job named other"),
    ],
)
def test_a_log_that_no_node_of_the_job_has_is_refused(question: ReadLog, why: str) -> None:
    assert sent(coordinator().handle(1.0, b"person", question))[b"person"].reason == why


def test_no_agent_of_another_user_is_asked() -> None:
    there = coordinator()
    there.nodes["n1"].user = "user-1"
    assert sent(there.handle(1.0, b"person", READ))[b"person"].reason == "node n1: it runs the jobs of another user"
    assert there.foreign("user-1", READ), "and a guest sees no logs of the suite's jobs"


def test_log_reads_are_rate_limited_and_the_answer_says_how_long_to_wait() -> None:
    there = coordinator()
    answers = [sent(there.handle(5.0, b"person", replace(READ, request=number))) for number in range(100)]
    read = [messages for messages in answers if b"n1" in messages]
    assert len(read) == BURST // LOG_PIECE
    pause = answers[-1][b"person"].pause
    assert 0 < pause <= LOG_PIECE / BYTES_PER_SECOND
    assert b"n1" in sent(there.handle(5.0 + pause, b"person", READ))
