"""The pauses between restarts that come to nothing."""

from __future__ import annotations

from seamark.failures.backoff import IMMEDIATE, LONGEST, pause


def test_the_first_are_immediate_and_the_others_wait_longer_and_longer() -> None:
    pauses = [pause(number) for number in range(1, 20)]
    assert pauses[:IMMEDIATE] == [0.0] * IMMEDIATE
    assert pauses[IMMEDIATE : IMMEDIATE + 6] == [0.1, 0.2, 0.4, 0.8, 1.6, 3.2]
    assert pauses == sorted(pauses)
    assert pause(10**9) == LONGEST
