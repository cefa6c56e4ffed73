"""The analysis of a hung job: which rank the others wait for, and where it is in the user's code."""

from __future__ import annotations

import pytest

from seamark._protocol.messages import Joined, Whereabouts
from seamark._worker.hangs.callstack import StackFrame, collective, dumped_threads, in_users_code
from seamarkd.coordinator.model.failures.hang_analysis import MissedCollective, blocking_ranks, explain_hang


def rank(number: int, waits_in: str = "", **last: int | None) -> Whereabouts:
    """``last``: the number of its last collective by group, each of them an all_reduce."""
    joined = {group: Joined(count, "all_reduce") for group, count in last.items() if count is not None}
    return Whereabouts(number, [f"train.py:{number} in step"], waits_in, joined)


UNASKED = Whereabouts(1, ["train.py:7 in load"], seen="it runs native code")


@pytest.mark.parametrize(
    ("ranks", "found"),
    [
        pytest.param(
            [rank(0, "all_reduce", a=5), rank(1, a=4)], {1: MissedCollective("a", 5, "all_reduce")}, id="one is behind"
        ),
        pytest.param(
            [rank(0, a=5), rank(1, a=4)], {1: MissedCollective("a", 5, "all_reduce")}, id="who waits is in backward()"
        ),
        pytest.param([rank(0, a=4), rank(1, a=4)], {}, id="all are asleep"),
        pytest.param([rank(0, "recv", a=4), rank(1, a=4)], {1: None}, id="a message is awaited"),
        pytest.param([rank(0, "init_process_group"), rank(1)], {1: None}, id="there is no group yet"),
        pytest.param(
            [rank(0, "all_reduce", a=5), UNASKED], {1: MissedCollective("a", 5, "all_reduce")}, id="one can't say it"
        ),
        pytest.param(
            [rank(0, "all_reduce", a=5), Whereabouts(1, waits_in="all_reduce")], {1: None}, id="one is stopped in it"
        ),
        pytest.param([rank(0, a=5), UNASKED], {1: None}, id="one is stopped, and the others are in backward()"),
        pytest.param([rank(0, "recv", a=5), UNASKED], {1: None}, id="a message of a stopped one is awaited"),
        pytest.param([UNASKED], {}, id="of one rank"),
        pytest.param(
            [rank(0, "all_reduce", a=9), rank(1, "all_reduce", a=8, b=3), rank(2, b=2)],
            {2: MissedCollective("b", 3, "all_reduce")},
            id="who is behind waits for another one",
        ),
        pytest.param(
            [rank(0, "all_reduce", a=2, b=1), rank(1, "all_reduce", a=1, b=2)],
            {0: MissedCollective("b", 2, "all_reduce"), 1: MissedCollective("a", 2, "all_reduce")},
            id="in another order",
        ),
        pytest.param([rank(0, "all_reduce", a=9), rank(1, a=4)], {1: MissedCollective("a", 5, "")}, id="far behind"),
    ],
)
def test_the_blocking_ranks_are_found_from_their_collective_counts(
    ranks: list[Whereabouts], found: dict[int, MissedCollective | None]
) -> None:
    assert blocking_ranks(ranks) == found


def explained(told: dict[int, Whereabouts]) -> list[str]:
    return [place.text for place in explain_hang(told, blocking_ranks(told.values()))]


def test_the_explanation_names_the_missed_collective_and_the_line_of_code() -> None:
    assert explained({0: rank(0, "all_reduce", a=5), 1: UNASKED, 2: rank(2, "all_reduce", a=5)}) == [
        "rank 1 is waited for: it has not joined all_reduce (number 5 of process group a), and is at "
        "train.py:7 in load (it runs native code)",
        "rank 0 is at train.py:0 in step, in all_reduce",
        "rank 2 is at train.py:2 in step, in all_reduce",
    ]


def test_the_explanation_names_the_rank_that_has_made_the_odd_call() -> None:
    usual = {number: Whereabouts(number, ["t.py:9 in step"], "all_reduce", {"a": Joined(5)}) for number in (0, 2)}
    assert explained(usual | {1: rank(1, "barrier", a=5)}) == [
        "rank 1 has made a different call than the others: it is at train.py:1 in step, in barrier",
        "ranks 0, 2 are at t.py:9 in step, in all_reduce",
    ]
    assert blocking_ranks([usual[0], rank(1, "barrier", a=5)]) == {}, "of two ranks, either may be the odd one"


def test_the_explanation_says_that_a_rank_was_stopped_by_a_signal() -> None:
    stopped = Whereabouts(1, seen="stopped by a signal, 3 steps done")
    assert explained({0: rank(0, "all_reduce", a=5), 1: stopped}) == [
        "rank 1 is waited for: it has not joined all_reduce (number 5 of process group a), and is stopped by a signal, "
        "3 steps done",
        "rank 0 is at train.py:0 in step, in all_reduce",
    ]


def test_ranks_at_the_same_place_share_a_sentence() -> None:
    ahead = Whereabouts(0, ["train.py:9 in save", "train.py:50 in main"], "barrier", {"0": Joined(7, "barrier")})
    behind = {n: Whereabouts(n, ["train.py:3 in step"], "", {"0": Joined(6, "all_reduce")}) for n in range(1, 500)}
    assert explained({0: ahead, **behind}) == [
        "ranks 1, 2, 3, 4, 5, 6, 7, 8 and 491 more are waited for: they have not joined barrier (number 7 of process "
        "group 0), and are at train.py:3 in step",
        "rank 0 is at train.py:9 in save, in barrier",
    ]


TORCH = "/env/lib/python3.12/site-packages/torch"
CALLS = [
    StackFrame(f"{TORCH}/distributed/distributed_c10d.py", 9, "_wait"),
    StackFrame(f"{TORCH}/distributed/distributed_c10d.py", 9, "all_reduce"),
    StackFrame(f"{TORCH}/distributed/c10d_logger.py", 9, "wrapper"),
    StackFrame("/env/lib/python3.12/site-packages/trainer/loop.py", 3, "run"),
    StackFrame("/usr/lib/python3.12/contextlib.py", 81, "inner"),
    StackFrame("/home/me/train.py", 41, "main"),
    StackFrame("<frozen runpy>", 88, "_run_code"),
]


def test_the_users_code_is_neither_torch_nor_the_standard_library() -> None:
    assert [call.told("/home/me") for call in in_users_code(CALLS)] == ["train.py:41 in main"]
    assert [call.told("/") for call in in_users_code(CALLS[:5])] == [
        "env/lib/python3.12/site-packages/trainer/loop.py:3 in run"
    ]
    assert in_users_code(CALLS[:3]) == []
    assert collective(CALLS) == "all_reduce"
    assert collective(CALLS[3:]) == ""


def test_the_output_of_faulthandler_is_parsed() -> None:
    text = (
        'Thread 0x1 (most recent call first):\n  File "a b.py", line 3 in run\n\n'
        'Current thread 0x2 (most recent call first):\n  File "t.py", line 4 in f\n  File "t.py", line 9 in <module>\n'
    )
    assert dumped_threads(text) == [
        [StackFrame("a b.py", 3, "run")],
        [StackFrame("t.py", 4, "f"), StackFrame("t.py", 9, "<module>")],
    ]
    assert dumped_threads("") == []
