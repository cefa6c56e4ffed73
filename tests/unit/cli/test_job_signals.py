"""Which requests the signals to ``seamark run`` cause, and when they are repeated."""

from __future__ import annotations

import signal

import pytest
from msgspec.structs import replace

from seamark._protocol.messages import INTERRUPTED_BY_USER, OTHER_END, JobSignalled, Message, SignalJob, StopJob
from seamarkd.cli.run.job_signals import (
    KILL_AFTER,
    MAX_IGNORED,
    REPEAT_AFTER,
    SECOND_CTRL_C_WITHIN,
    JobSignals,
    stopping_signals,
)
from seamarkd.common.worker_exits import PREEMPTION_GRACE

INTERRUPT = StopJob(1, "job", "Ctrl-C", PREEMPTION_GRACE, preempted=True, interrupt=True, code=INTERRUPTED_BY_USER)


def asked(signals: JobSignals, now: float, heard_at: float = 0.0) -> list[Message]:
    requests, notes = signals.due(now, heard_at)
    assert notes == []
    return [make(1) for make in requests]


def test_sigterm_leaves_time_to_save_and_a_second_one_changes_nothing() -> None:
    signals = JobSignals("job", terminal=True)
    assert asked(signals, 1.0) == []
    assert "30 s to save" in signals.received(1.0, signal.SIGTERM)
    (stop,) = asked(signals, 1.0)
    assert stop == StopJob(1, "job", "seamark run received SIGTERM", PREEMPTION_GRACE, preempted=True, code=OTHER_END)
    assert signals.received(1.1, signal.SIGTERM) == ""
    assert asked(signals, 1.1) == []
    assert signals.terminated
    assert signals.stopping


def test_a_stop_request_is_repeated() -> None:
    signals = JobSignals("job", terminal=False)
    signals.received(10.0, signal.SIGTERM)
    asked(signals, 10.0)
    (again,) = asked(signals, 10.0 + REPEAT_AFTER, heard_at=9.0)
    assert isinstance(again, StopJob)
    assert again.grace == PREEMPTION_GRACE


@pytest.mark.parametrize("terminal", [False, True])
def test_on_a_terminal_only_a_second_ctrl_c_stops_a_job_of_a_standing_cluster(terminal: bool) -> None:
    signals = JobSignals("job", terminal=terminal)
    note = signals.received(0.0, signal.SIGINT)
    assert note.startswith("press Ctrl-C again") is terminal
    assert bool(asked(signals, 0.0)) is not terminal
    if terminal:
        late = SECOND_CTRL_C_WITHIN
        assert signals.received(late, signal.SIGINT), "that was too late for a second one"
        assert signals.received(late + 1.0, signal.SIGINT).startswith("Ctrl-C: ")
        assert asked(signals, late + 1.0) == [INTERRUPT]


@pytest.mark.parametrize("terminal", [False, True])
def test_the_first_ctrl_c_interrupts_quick_repeats_do_nothing_and_later_ones_kill_and_skip(terminal: bool) -> None:
    signals = JobSignals("job", terminal=terminal, is_launcher=True)
    assert "the ranks have 30 s to end" in signals.received(0.0, signal.SIGINT)
    assert asked(signals, 0.0) == [INTERRUPT]
    assert [signals.received(at, signal.SIGINT) for at in (0.001, 0.3, KILL_AFTER - 0.1)] == ["", "", ""]
    assert asked(signals, KILL_AFTER - 0.1) == []
    assert "killed" in signals.received(KILL_AFTER, signal.SIGINT)
    signals.received(KILL_AFTER + 0.2, signal.SIGINT)
    assert asked(signals, KILL_AFTER + 0.2) == [replace(INTERRUPT, kill=True)]
    signals.received(2 * KILL_AFTER, signal.SIGINT)
    assert asked(signals, 2 * KILL_AFTER) == [replace(INTERRUPT, kill=True, no_save=True)]


def test_a_later_ctrl_c_skips_the_emergency_checkpoint_that_the_job_waits_for() -> None:
    signals = JobSignals("job", terminal=True, is_launcher=True)
    signals.received(0.0, signal.SIGINT)
    signals.is_saving = True
    signals.received(1.0, signal.SIGINT)
    assert asked(signals, 1.0) == [INTERRUPT]
    signals.received(KILL_AFTER, signal.SIGINT)
    assert asked(signals, KILL_AFTER) == [replace(INTERRUPT, kill=True, no_save=True)]


def signal_in(messages: list[Message]) -> SignalJob:
    (message,) = messages
    assert isinstance(message, SignalJob)
    return message


def test_a_signal_is_passed_on_until_it_is_answered() -> None:
    signals = JobSignals("job", terminal=False)
    signals.received(1.0, signal.SIGUSR1)
    first = signal_in(asked(signals, 1.0))
    assert (first.job, first.signal) == ("job", "SIGUSR1")
    assert asked(signals, 1.5) == []
    assert signal_in(asked(signals, 1.0 + REPEAT_AFTER)) == first, "the same signal, not another one"
    assert signals.answered(JobSignalled(1, "job", "another", 2, 0)) == ""
    note = signals.answered(JobSignalled(1, "job", first.signal_id, 3, 1))
    assert note == "SIGUSR1 was given to 3 of 4 ranks; 1 has no handler for it, and did not get it"
    assert asked(signals, 100.0) == []


def test_each_signal_gets_its_own_request() -> None:
    signals = JobSignals("job", terminal=False)
    signals.received(1.0, signal.SIGUSR1)
    signals.received(1.0, signal.SIGUSR2)
    both = asked(signals, 1.0)
    assert [request.signal for request in both if isinstance(request, SignalJob)] == ["SIGUSR1", "SIGUSR2"]
    signals.received(1.1, signal.SIGUSR1)
    assert signal_in(asked(signals, 1.1)) not in both


def test_an_agent_that_does_not_answer_is_named_and_a_coordinator_that_is_away_is_waited_for() -> None:
    signals = JobSignals("job", terminal=False)
    signals.received(0.0, signal.SIGUSR2)
    now = 0.0
    for _ in range(10):
        signal_in(asked(signals, now, heard_at=-1.0))
        now += REPEAT_AFTER
    for _ in range(MAX_IGNORED - 1):
        signal_in(asked(signals, now, heard_at=now - 0.1))
        now += REPEAT_AFTER
    requests, notes = signals.due(now, now - 0.1)
    assert requests == []
    assert len(notes) == 1
    assert notes[0].startswith("SIGUSR2 may not have reached all ranks")
    assert signals.due(now + 100.0, now + 99.0) == ([], [])


@pytest.mark.parametrize(("seconds", "grace"), [(60.0, 60.0), (0.0, 0.1)])
@pytest.mark.parametrize("signum", [signal.SIGTERM, signal.SIGINT])
def test_the_shutdown_timeout_is_the_grace_period_of_the_ranks(signum: int, seconds: float, grace: float) -> None:
    signals = JobSignals("job", terminal=False, grace=seconds)
    signals.received(10.0, signum)
    (stop,) = asked(signals, 10.0)
    assert isinstance(stop, StopJob)
    assert stop.grace == grace


def test_sigterm_promises_no_time_to_a_job_that_is_being_stopped() -> None:
    signals = JobSignals("job", terminal=False)
    signals.received(1.0, signal.SIGINT)
    assert asked(signals, 1.0)
    assert signals.received(2.0, signal.SIGTERM) == ""


def test_the_first_ctrl_c_skips_the_last_save_of_a_job_that_has_failed() -> None:
    signals = JobSignals("job", terminal=True)
    signals.is_saving = True
    assert signals.received(0.0, signal.SIGINT) == ""
    (request,), _ = signals.due(0.0, 0.0)
    assert request(1).no_save


@pytest.mark.parametrize("is_launcher", [False, True])
def test_only_sigterm_to_the_command_with_the_daemons_says_that_the_master_leaves(is_launcher: bool) -> None:
    signals = JobSignals("job", terminal=False, is_launcher=is_launcher)
    signals.received(0.0, signal.SIGTERM)
    (stop,) = asked(signals, 0.0)
    assert isinstance(stop, StopJob)
    assert stop.master_leaves is is_launcher
    signals.received(0.1, signal.SIGINT)
    assert asked(signals, 0.1) == ([replace(stop, master_leaves=False)] if is_launcher else [])


@pytest.mark.parametrize(("environ", "stops"), [({}, False), ({"SLURM_JOB_ID": "7"}, True)])
def test_sigterm_stops_a_job_of_a_standing_cluster_only_under_a_scheduler(environ, stops):
    signals = JobSignals("job", terminal=False, stops_at=stopping_signals(environ))
    signals.received(0.0, signal.SIGTERM)
    assert bool(asked(signals, 0.0)) is stops
    assert signals.left_at == (0 if stops else signal.SIGTERM)
