"""How long a restart waits for the GPU memory of killed processes, and what it says."""

from __future__ import annotations

from seamarkd.agent.keeper.server.slow_exits import GIVE_UP_SECONDS, SlowExits
from seamarkd.common.worker_exits import LONGEST_GPU_WAIT


def news_at(exits: SlowExits, now: float, *pids: int) -> str:
    exits.update(now, pids)
    return exits.news(now)


def test_a_quick_exit_is_awaited_without_a_word() -> None:
    exits = SlowExits()
    assert news_at(exits, 0.0, 7) == news_at(exits, 2.0, 7) == ""
    assert exits.awaited(2.0) == [7]
    assert news_at(exits, 3.0) == ""
    assert exits.awaited(3.0) == []


def test_a_slow_exit_is_named_once_and_awaited_until_its_end() -> None:
    exits = SlowExits()
    news_at(exits, 0.0, 7, 8, 9)
    assert news_at(exits, 6.0, 7, 9).endswith("(pid 7, 9)")
    assert news_at(exits, 200.0, 9) == ""
    assert exits.awaited(200.0) == [9]
    assert news_at(exits, 201.0) == "the GPU memory is free after 201 s"
    assert news_at(exits, 202.0) == ""


def test_a_stuck_process_delays_only_one_restart() -> None:
    exits = SlowExits()
    news_at(exits, 0.0, 7)
    news_at(exits, 6.0, 7)
    assert "stuck in the kernel after 300 s (pid 7)" in news_at(exits, GIVE_UP_SECONDS, 7)
    assert news_at(exits, 1000.0, 7, 8) == ""
    assert exits.awaited(1000.0) == [8]


def test_the_end_of_a_job_names_a_wait_again_once() -> None:
    exits = SlowExits()
    news_at(exits, 0.0, 7)
    assert news_at(exits, 6.0, 7).startswith("the restart waits")
    exits.end_job()
    assert news_at(exits, 7.0, 7).startswith(f"the job's end waits up to {LONGEST_GPU_WAIT:g} s")
    exits.end_job()
    assert news_at(exits, 8.0, 7) == ""
