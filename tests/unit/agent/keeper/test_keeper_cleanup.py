"""Which processes the keeper ends before a worker runs and at a stop, and how it finds and signals them."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Mapping, Set

import pytest

from seamark._base import marks
from seamark._base.marks import BIT, mark_of, slot_of
from seamarkd.agent.keeper.base.processes import Signal, kill_group, send_signals
from seamarkd.agent.keeper.base.records import Record
from seamarkd.agent.keeper.server.cleanup import (
    LEFTOVER_GIVE_UP_SECONDS,
    LEFTOVER_GRACE_SECONDS,
    STOP_CHECK_SECONDS,
    STOP_GIVE_UP_SECONDS,
    STOP_KILL_SECONDS,
    Alive,
    Stop,
    WaitingWorkers,
)
from support.agent_bench import spec

TERM, KILL, CONT = signal.SIGTERM, signal.SIGKILL, signal.SIGCONT
STOP = signal.SIGSTOP
AGENT_ADDRESS = "ipc:///run/user/1/seamark/agent"


def record(slot: str, incarnation: str) -> Record:
    return Record(
        slot=slot,
        incarnation=incarnation,
        kind="worker",
        pid=1,
        start_time=1,
        forked=True,
        forked_at=0.0,
        fork_seconds=0.0,
        why_exec=None,
        port=None,
        pidfd=-1,
        page=-1,
        mark=mark_of(AGENT_ADDRESS, slot, incarnation),
    )


OLD, NEW, OTHER = record("job/0", "old"), record("job/0", "new"), record("job/1", "old")


def test_a_mark_identifies_one_start_of_a_worker_and_its_slot() -> None:
    again = mark_of(AGENT_ADDRESS, "job/0", "old")
    others = [
        mark_of(AGENT_ADDRESS, "job/0", "new"),
        mark_of(AGENT_ADDRESS, "job/1", "old"),
        mark_of(AGENT_ADDRESS + "2", "job/0", "old"),
        mark_of("", "\udcff", ""),
    ]
    assert again == OLD.mark
    assert len({again, *others}) == 5
    assert [slot_of(mark) == slot_of(again) for mark in others] == [True, False, False, False]
    assert all(BIT <= mark < 2 * BIT for mark in (again, *others)), "higher than any other limit but 'unlimited'"


@pytest.mark.parametrize("limit", [-1, 2**64 - 1, 1024], ids=["unlimited", "unlimited in Python 3.15", "set"])
def test_processes_with_a_usual_limit_have_no_mark_in_common(limit: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(marks.resource, "prlimit", lambda *_: (limit, limit))
    assert (marks.mark_on(os.getpid()), marks.marked()) == (0, {})


def test_processes_of_earlier_workers_of_the_slot_have_to_end() -> None:
    waiting = WaitingWorkers()
    there = {10: OLD.mark, 11: NEW.mark, 12: OTHER.mark}
    assert waiting.leftovers(there, set()) == [], "no worker waits"
    waiting.add(NEW, 0.0, released=False)
    assert waiting.leftovers(there, {NEW.mark, OTHER.mark}) == [10]
    assert waiting.leftovers(there, {NEW.mark, OTHER.mark, OLD.mark}) == [], "it lives, and was not killed"


def test_processes_of_failed_workers_of_other_slots_have_to_end() -> None:
    waiting = WaitingWorkers()
    waiting.add(NEW, 0.0, released=False)
    there = {11: NEW.mark, 12: OTHER.mark}
    assert waiting.leftovers(there, {NEW.mark}) == []
    waiting.failed(OTHER)
    assert waiting.leftovers(there, {NEW.mark}) == [12]
    assert waiting.leftovers(there, {NEW.mark, OTHER.mark}) == [12], "it is being killed"


def test_a_worker_runs_after_its_release_and_the_end_of_all_leftovers() -> None:
    waiting = WaitingWorkers()
    waiting.add(NEW, 0.0, released=False)
    assert waiting.blocked
    assert not waiting.unblock(0.1, [10])
    waiting.release(NEW)
    assert waiting.take_ready() == []
    assert waiting.unblock(0.2, [])
    assert waiting.take_ready() == [NEW]
    assert waiting.take_ready() == []
    waiting.add(OTHER, 1.0, released=False)
    assert waiting.unblock(1.0, [])
    assert waiting.take_ready() == []
    waiting.release(OTHER)
    assert waiting.take_ready() == [OTHER]


def test_leftovers_get_one_sigterm_then_sigkill_and_are_then_given_up() -> None:
    waiting = WaitingWorkers()
    waiting.add(NEW, 0.0, released=True)
    asked = [Signal(10, signal.SIGTERM), Signal(10, signal.SIGCONT)]
    assert waiting.signals(0.0, [10]) == asked
    assert waiting.signals(0.5, [10, 20]) == [Signal(20, signal.SIGTERM), Signal(20, signal.SIGCONT)]
    assert waiting.signals(LEFTOVER_GRACE_SECONDS, [10]) == [Signal(10, signal.SIGKILL)]
    assert not waiting.unblock(LEFTOVER_GRACE_SECONDS + LEFTOVER_GIVE_UP_SECONDS - 0.01, [10])
    assert waiting.unblock(LEFTOVER_GRACE_SECONDS + LEFTOVER_GIVE_UP_SECONDS, [10])
    assert waiting.take_ready() == [NEW]


def test_a_worker_waits_for_one_that_frees_much_memory_but_not_until_its_peers_give_up() -> None:
    waiting = WaitingWorkers()
    waiting.add(NEW, 0.0, released=True)
    assert not waiting.unblock(15.0, [10])
    assert waiting.unblock(spec().join_timeout - 5.0, [10])


def test_a_marked_process_is_found_and_killed() -> None:
    mark = marks.new_mark()
    mark_itself = f"from seamark._base.marks import *; put_mark(0, {mark}); print(1, flush=True); input()"
    with subprocess.Popen(
        [sys.executable, "-c", mark_itself], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as process:
        assert process.stdout is not None
        process.stdout.readline()
        assert marks.mark_on(process.pid) == mark
        assert marks.marked()[process.pid] == mark
        assert marks.kill_marked(mark + 1) == []
        marks.kill_marked(mark)
        assert process.wait(10.0) == -signal.SIGKILL
    assert marks.mark_on(process.pid) == 0


@pytest.mark.parametrize("released", [False, True])
def test_a_worker_that_was_killed_while_it_waited_does_not_run(released: bool) -> None:
    waiting = WaitingWorkers()
    waiting.add(NEW, 0.0, released=released)
    waiting.failed(NEW)
    assert waiting.unblock(0.0, [])
    assert waiting.take_ready() == []


# --- at a stop ----------------------------------------------------------------------------------------------


def alive(
    processes: Mapping[int, int] | None, *, workers: Set[int] = frozenset(), stores: Set[int] = frozenset()
) -> Alive:
    return Alive(workers, stores, processes)


def test_a_stop_sends_one_sigterm_to_each_worker_and_later_to_its_children() -> None:
    stop = Stop(10.0, True)
    assert stop.first_signals([7]) == [Signal(7, TERM), Signal(7, CONT, True)]
    family = {7: 7, 8: 7, 20: 20, 21: 20}
    assert stop.signals(1.0, alive(family, workers={7})) == [Signal(20, TERM), Signal(21, TERM)], (
        "processes outside the group, each on its own"
    )
    assert stop.signals(2.0, alive(family, workers={7})) == []
    assert stop.signals(3.0, alive({8: 7}, workers=set())) == [Signal(8, TERM)], (
        "a process of a DataLoader, after the training"
    )
    assert stop.signals(4.0, alive({8: 7}, workers=set())) == []


def test_a_store_ends_last_and_only_at_a_final_stop() -> None:
    stop = Stop(10.0, True)
    stop.first_signals([7])
    processes = {7: 7, 5: 5}
    assert stop.signals(1.0, alive(processes, workers={7}, stores={5})) == [], "its last checkpoint may need the store"
    assert stop.signals(2.0, alive({5: 5}, stores={5})) == [Signal(5, KILL, True)], "it ignores SIGTERM"
    assert not stop.over(3.0, alive({5: 5}, stores={5}))
    assert stop.over(3.0, alive(None))
    temporary = Stop(10.0, False)
    assert temporary.signals(1.0, alive({5: 5}, stores={5})) == []
    assert temporary.over(1.0, alive({5: 5}, stores={5}))


@pytest.mark.parametrize(("final", "killed"), [(True, [5, 7, 8]), (False, [7, 8])])
def test_after_the_grace_period_all_get_sigkill_until_the_stop_gives_up(final: bool, killed: list[int]) -> None:
    stop = Stop(10.0, final)
    there = alive({8: 7, 7: 7, 5: 5}, workers={7}, stores={5})
    assert stop.signals(10.0, there) == [Signal(pid, KILL) for pid in killed]
    assert not stop.over(10.0 + STOP_GIVE_UP_SECONDS - 0.001, there)
    assert stop.over(10.0 + STOP_GIVE_UP_SECONDS, there)
    assert there.pids(stores=final) == killed, "the processes reported as unkillable"


def test_a_second_stop_can_only_be_earlier_and_final() -> None:
    stop = Stop(10.0, False)
    stop.hasten(20.0, True)
    stop.hasten(15.0, False)
    assert (stop.deadline, stop.final) == (10.0, True)
    stop.hasten(5.0, False)
    assert (stop.deadline, stop.final) == (5.0, True)
    assert [stop.pause(now) for now in (0.0, 4.9, 5.0, 6.0)] == [
        STOP_CHECK_SECONDS,
        pytest.approx(0.1),
        STOP_KILL_SECONDS,
        STOP_KILL_SECONDS,
    ]


def test_a_worker_that_is_not_reaped_yet_has_not_ended() -> None:
    assert not Stop(10.0, False).over(1.0, alive({}, workers={7}))
    assert Stop(10.0, False).over(1.0, alive({}))
    assert not Stop(10.0, True).over(1.0, alive({})), "a zombie is left to be reaped"


def test_a_process_that_cannot_be_signalled_does_not_stop_the_other_signals(monkeypatch: pytest.MonkeyPatch) -> None:
    """For example, it runs as another user now."""
    signalled: list[int] = []

    def deliver(pid: int, _number: int) -> None:
        if pid == 7:
            raise PermissionError("Operation not permitted")
        signalled.append(pid)

    monkeypatch.setattr(os, "kill", deliver)
    monkeypatch.setattr(os, "killpg", deliver)
    send_signals([Signal(7, TERM), Signal(8, TERM), Signal(7, TERM, group=True), Signal(9, TERM, group=True)])
    assert signalled == [8, 9]


def test_a_process_that_leads_no_group_yet_is_signalled_alone() -> None:
    """It was just forked."""
    process = subprocess.Popen(["sleep", "60"])
    try:
        assert os.getpgid(process.pid) != process.pid
        assert kill_group(process.pid, signal.SIGTERM)
        assert process.wait(10.0) == -signal.SIGTERM
        assert not kill_group(process.pid, signal.SIGTERM)
    finally:
        process.kill()


def test_a_stop_asks_the_ranks_of_a_launcher_first_and_the_rest_when_they_have_ended() -> None:
    stop, others = Stop(10.0, final=True), {7: 7, 8: 7, 21: 20}
    assert stop.first_signals([7], {7: [20]}) == [Signal(20, TERM), Signal(7, CONT, True)]
    assert stop.signals(1.0, Alive({7}, set(), others | {20: 20}, has_launched_ranks=True)) == []
    assert stop.signals(2.0, Alive({7}, set(), others)) == [Signal(7, TERM), Signal(21, TERM)]


def test_after_ctrl_c_nothing_gets_sigterm_while_an_interrupted_process_lives() -> None:
    stop = Stop(10.0, final=True)
    assert stop.interrupt([7], [8]) == [Signal(7, signal.SIGINT, True), Signal(7, CONT, True)]
    assert stop.signals(1.0, Alive({7}, set(), {7: 7, 8: 7, 20: 20})) == []
    assert stop.signals(2.0, Alive(set(), set(), {8: 7, 20: 20})) == []
    assert stop.signals(3.0, Alive(set(), set(), {20: 20})) == [Signal(20, TERM)]


def test_a_resource_tracker_is_killed_last() -> None:
    stop, alive = Stop(10.0, final=False), Alive({7}, set(), {7: 7, 8: 7}, cleaners={8})
    assert stop.signals(10.0, alive) == [Signal(7, signal.SIGKILL)]
    assert stop.signals(11.0, alive) == [Signal(7, signal.SIGKILL), Signal(8, signal.SIGKILL)]


WITH_LOGGER = Alive({10, 20}, set(), {10: 10, 11: 10, 12: 12, 13: 12, 20: 20}, loggers={12: 10, 13: 12})
"""Two workers. The first has a child, and a logger in a session of its own, which has a helper."""


@pytest.mark.parametrize(("final", "limit"), [(False, 5.0), (True, LEFTOVER_GRACE_SECONDS)])
def test_a_logger_finishes_beside_its_frozen_worker_within_a_limit(final: bool, limit: float) -> None:
    stop = Stop(100.0, final, logger_timeout=5.0)
    killed = [Signal(11, KILL), Signal(20, KILL)]
    assert stop.signals(100.0, WITH_LOGGER) == [Signal(10, STOP), Signal(12, TERM), Signal(13, TERM), *killed]
    assert stop.signals(99.9 + limit, WITH_LOGGER) == killed
    assert stop.signals(100.1, Alive({10}, set(), {10: 10})) == [Signal(10, KILL)]
    assert stop.signals(100.0 + limit, WITH_LOGGER) == [Signal(pid, KILL) for pid in (10, 11, 12, 13, 20)]


def test_in_the_grace_period_a_logger_serves_its_worker_until_that_exits() -> None:
    stop = Stop(100.0, final=True, logger_timeout=5.0)
    assert stop.signals(90.0, WITH_LOGGER) == []
    assert stop.signals(91.0, Alive(set(), set(), {12: 12}, loggers={12: 1})) == [Signal(12, TERM)]


def test_without_a_time_for_loggers_they_end_like_other_processes() -> None:
    stop = Stop(100.0, final=False)
    assert stop.signals(90.0, WITH_LOGGER) == [Signal(12, TERM), Signal(13, TERM)]
    assert stop.signals(100.0, WITH_LOGGER) == [Signal(pid, KILL) for pid in (10, 11, 12, 13, 20)]


def test_a_replacement_gives_a_logger_more_time_than_other_leftovers() -> None:
    waiting, time_to_finish = WaitingWorkers(), {1: 0.0, 2: 5.0}.__getitem__
    waiting.add(NEW, 100.0, released=True)
    assert waiting.signals(100.0 + LEFTOVER_GRACE_SECONDS, [1, 2], time_to_finish) == [Signal(1, KILL)]
    assert waiting.signals(105.0, [2], time_to_finish) == [Signal(2, KILL)]
