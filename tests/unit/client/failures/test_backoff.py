"""The pauses between restarts that make no progress."""

from __future__ import annotations

from seamark._failures.backoff import IMMEDIATE, LONGEST, pause


def test_the_first_restarts_are_immediate_and_later_pauses_double_up_to_a_limit() -> None:
    pauses = [pause(number) for number in range(1, 20)]
    assert pauses[:IMMEDIATE] == [0.0] * IMMEDIATE
    assert pauses[IMMEDIATE : IMMEDIATE + 6] == [0.1, 0.2, 0.4, 0.8, 1.6, 3.2]
    assert pauses == sorted(pauses)
    assert pause(10**9) == LONGEST
