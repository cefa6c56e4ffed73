"""Reports of an agent: repeated until acknowledged, and never after they have become untrue."""

from __future__ import annotations

from seamark._protocol.messages import LastQuorum, MemberStarted, Message, WorkerStarted
from seamarkd.agent.rules.effects import Remember, ToCoordinator, ToLighthouse
from seamarkd.agent.rules.reports import RESEND_INTERVAL, Reports


def started(request: int, incarnation: str = "i0") -> ToLighthouse:
    return ToLighthouse(MemberStarted(request, "job", 0, "job/0", incarnation, "here"))


def running(request: int) -> ToCoordinator:
    return ToCoordinator(WorkerStarted(request, "job", 0, "job/0", "i0", 7, 1.0, "", "here"))


def quorum(request: int) -> ToLighthouse:
    return ToLighthouse(LastQuorum(request, "job", 0, 0, -1, 0, [], False, "here"))


def messages(reports: Reports, now: float) -> list[Message]:
    return [effect.message for effect in reports.due(now) if isinstance(effect, ToLighthouse | ToCoordinator)]


def test_a_report_is_repeated_at_its_interval_until_it_is_acknowledged() -> None:
    reports = Reports()
    first = started(reports.next_request())
    assert reports.send(0.0, first) is first
    assert messages(reports, RESEND_INTERVAL - 0.01) == []
    assert messages(reports, RESEND_INTERVAL) == [first.message]
    assert messages(reports, RESEND_INTERVAL + 0.01) == []
    known = reports.acknowledged(first.message.request)  # type: ignore[attr-defined]
    assert known is not None
    assert known.effect is first
    assert reports.acknowledged(first.message.request) is None  # type: ignore[attr-defined]
    assert messages(reports, 9.0) == []
    assert not reports


def test_deferred_effects_run_at_the_acknowledgement_the_first_resend_or_a_new_lighthouse() -> None:
    reports, then = Reports(), [Remember("job")]
    reports.send(0.0, started(1), then=then)
    assert reports.due(9.0) == [started(1), *then]
    assert reports.due(18.0) == [started(1)]
    reports.send(0.0, started(2), then=then)
    known = reports.acknowledged(2)
    assert known is not None
    assert known.then == then
    reports.send(0.0, started(3), then=then)
    assert reports.forget_lighthouse() == then


def test_withdrawing_an_announcement_keeps_the_other_reports() -> None:
    reports = Reports()
    sent = [started(1, "i0"), running(2), started(3, "i1")]
    for report in sent:
        reports.send(0.0, report)
    reports.withdraw_announcement("i0")
    assert messages(reports, 9.0) == [kept.message for kept in sent[1:]]


def test_a_new_lighthouse_drops_pending_lighthouse_reports_and_keeps_coordinator_reports() -> None:
    reports = Reports()
    for report in (started(1), running(2)):
        reports.send(0.0, report)
    reports.forget_lighthouse()
    assert messages(reports, 9.0) == [running(2).message]


def test_a_priority_report_is_repeated_first() -> None:
    reports = Reports()
    reports.send(0.0, started(1))
    reports.send(0.0, quorum(2), first=True)
    assert messages(reports, 9.0) == [quorum(2).message, started(1).message]


def test_without_a_coordinator_its_reports_are_not_kept_for_repetition() -> None:
    reports = Reports(has_coordinator=False)
    assert reports.send(0.0, running(1)) == running(1)
    assert not reports


def test_an_unsendable_report_is_dropped_and_its_deferred_effects_run() -> None:
    reports, then = Reports(), [Remember("job")]
    reports.send(0.0, started(1, "i" * 201), then=then)
    assert reports.due(9.0) == then
    assert not reports
