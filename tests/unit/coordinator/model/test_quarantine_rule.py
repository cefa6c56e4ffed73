"""The verdict on a host after a fault, and which faults count at all."""

from __future__ import annotations

import signal
from typing import Any

import pytest

from seamark._protocol.messages import (
    Cause,
    HardwareReport,
    MemberFaulted,
    Note,
    RankReport,
    WorkerExited,
)
from seamarkd.common.hardware_signs import calls_for_checks, sign_in_cause, sign_in_exit
from seamarkd.coordinator.model.nodes.quarantine import (
    KEPT_FOR,
    Case,
    Sign,
    Trial,
    decide,
    is_confirmed,
    most_quarantined,
    stands_out,
)

NOW = 1e9
TRACEBACK = "Traceback (most recent call last):"
LAUNCH = "CUDA error: unspecified launch failure"
WATCHDOG = "[rank1]:[E ProcessGroupNCCL.cpp:1899] Process group watchdog thread terminated with exception:"


def exited(status: int, *tail: str, **more: Any) -> WorkerExited:
    fields: dict[str, Any] = {"wrapped": False, "completed": False, "ordered": False, "replacement": ""} | more
    return WorkerExited(0, "j", 0, "j/1", "i", status, log_path="/log", log_tail=list(tail), charged=0, **fields)


@pytest.mark.parametrize(
    ("report", "sign", "checks"),
    [
        (exited(-signal.SIGSEGV), "killed by SIGSEGV", True),
        (exited(-signal.SIGBUS), "killed by SIGBUS", True),
        (exited(-signal.SIGABRT), "killed by SIGABRT", True),
        (exited(-signal.SIGABRT, f"{WATCHDOG} {LAUNCH}"), f"killed by SIGABRT after {LAUNCH}", True),
        (exited(1, TRACEBACK, f"RuntimeError: {LAUNCH}"), f"exited with code 1: RuntimeError: {LAUNCH}", True),
        (exited(-signal.SIGABRT, f"{WATCHDOG} Watchdog caught collective operation timeout"), "", True),
        (exited(1, TRACEBACK, "RuntimeError: [gloo/transport/tcp/pair.cc:534] Connection closed by peer"), "", True),
        (exited(-signal.SIGKILL, hang="no step for 60 s"), "", True),
        (exited(-signal.SIGABRT, "terminate called after throwing an instance of 'std::bad_alloc'"), "", False),
        (exited(1, TRACEBACK, "RuntimeError: CUDA error: device-side assert triggered"), "", False),
        (exited(1, TRACEBACK, "torch.OutOfMemoryError: CUDA out of memory"), "", False),
        (exited(1, TRACEBACK, f"RuntimeError: {LAUNCH}", TRACEBACK, "KeyError: 1"), "", False),
        (exited(-signal.SIGKILL, oom_kill=True), "", False),
        (exited(-signal.SIGKILL), "", False),
        (exited(-signal.SIGTERM), "", False),
        (exited(0), "", False),
        (exited(-signal.SIGSEGV, completed=True), "", False),
        (exited(-signal.SIGSEGV, ordered=True), "", False),
        (exited(-signal.SIGSEGV, drains="new driver"), "", False),
    ],
)
def test_which_ends_of_a_process_point_to_the_hardware(report: WorkerExited, sign: str, checks: bool) -> None:
    assert (sign_in_exit(report), calls_for_checks(report)) == (sign, checks)


@pytest.mark.parametrize(
    ("cause", "is_sign", "checks"),
    [
        (
            Cause("exception", text="RuntimeError: CUDA error: uncorrectable NVLink error detected\nTraceback"),
            True,
            True,
        ),
        (Cause("exception", text="RuntimeError: Connection reset by peer", communication=True), False, True),
        (Cause("hang", text="no step"), False, True),
        (Cause("exception", text="RuntimeError: Unexpected error. Error 802: system not yet initialized"), True, True),
        (Cause("exception", text="RuntimeError: logging system not yet initialized"), False, False),
        (Cause("exception", text=f"ValueError: no\n  raise ValueError  # not {LAUNCH}"), False, False),
        (Cause("injected"), False, False),
    ],
)
def test_which_faults_of_a_function_point_to_the_hardware(cause: Cause, is_sign: bool, checks: bool) -> None:
    assert (bool(sign_in_cause(cause)), calls_for_checks(MemberFaulted("j", "j/1", "i", 0, cause, 0.0))) == (
        is_sign,
        checks,
    )


def test_the_report_of_a_worker_calls_for_checks() -> None:
    assert calls_for_checks(RankReport("j", "j/1", "i", HardwareReport("a bit flipped")))
    assert not calls_for_checks(RankReport("j", "j/1", "i", Note("hello")))


def signs(*ago: float, group: int = 1, job: str = "j", excused: bool = False) -> list[Sign]:
    return [Sign(NOW - seconds, job, group, "crash", excused) for seconds in ago]


THREE = signs(20, 10, 0)
ON_TRIAL = {"a": Trial("j", "j", 1, 3, 20.0, NOW - 10)}
WAITS = {"can_wait": True}


@pytest.mark.parametrize(
    ("here", "elsewhere", "changes", "expected"),
    [
        (signs(10, 0), [], {}, "watch"),
        (THREE, [], {}, "quarantine"),
        (signs(KEPT_FOR + 1, 10, 0), [], {}, "watch"),
        (signs(5 * 86_400, 2 * 86_400, 0), [], {}, "quarantine"),
        (signs(20, job="first") + signs(10, job="second") + signs(0), [], {}, "quarantine"),
        (THREE, [], WAITS, "trial"),
        (signs(30, 20, 10, job="earlier") + signs(0), signs(40, job="earlier"), WAITS, "quarantine"),
        (signs(30, 20, 10, job="earlier") + signs(0), signs(50, 40, job="earlier"), WAITS, "watch"),
        (signs(20, 10, job="earlier") + signs(0), [], WAITS, "trial"),
        (signs(30, 20, 10, job="earlier") + signs(0), [], WAITS, "quarantine"),
        (signs(20, job="earlier") + signs(10, 0), signs(30, job="earlier"), {"quarantined": {"c"}}, "quarantine"),
        (signs(20, job="earlier") + signs(10, 0), [], {}, "quarantine"),
        (signs(20, job="earlier") + signs(10, 0), signs(30, job="earlier"), {}, "watch"),
        (signs(20, job="earlier", excused=True) + signs(10, 0), [], {}, "watch"),
        (THREE, signs(30, group=0), {}, "watch"),
        (THREE, signs(86_400, group=0), {}, "quarantine"),
        (THREE, signs(30, group=0, job="other"), {}, "quarantine"),
        (THREE, signs(30, group=0), {"groups": range(64)}, "quarantine"),
        (THREE, [], {"groups": range(1)}, "quarantine"),
        (THREE, [], {"groups": range(1), "can_compare": False}, "watch"),
        (THREE, [], {"quarantined": {"x", "y"}}, "watch"),
        (THREE, [], {"quarantined": {"x"}, "trials": {"y": Trial("k", "k", 1, 3, 20.0)}}, "watch"),
        (THREE, signs(9_000, excused=True), {}, "script"),
        (signs(0), [], {"trials": ON_TRIAL, "groups": range(64)}, "script a"),
        (signs(0), [], {"trials": ON_TRIAL, **WAITS}, "trial a"),
        (signs(0), [], {"trials": ON_TRIAL, "nodes": 9, **WAITS}, "script a"),
        (signs(0), [], {"trials": ON_TRIAL | {"c": ON_TRIAL["a"]}, "nodes": 99, **WAITS}, "script a c"),
        (signs(0, group=0), [], {"trials": ON_TRIAL}, "watch"),
        (signs(0, job="other"), [], {"trials": ON_TRIAL}, "watch"),
        (signs(0, job="other"), [], {"trials": {"b": ON_TRIAL["a"]}, **WAITS}, "quarantine"),
        (signs(0, job="other"), signs(9, job="other", excused=True), {"trials": {"b": ON_TRIAL["a"]}}, "script"),
        (signs(0, group=0), [], {"trials": {"a": Trial("j", "j", 1, 3, 20.0)}, **WAITS}, "script a"),
        (signs(0), [], {"trials": {"a": Trial("j", "j", 1, 3, 20.0)}, "groups": range(64)}, "watch"),
        (signs(0), [], {"quarantined": {"a"}}, "watch"),
    ],
)
def test_the_verdict_on_a_sign(here: list[Sign], elsewhere: list[Sign], changes: dict[str, Any], expected: str) -> None:
    case = Case("b", here[-1], {"b": here, "c": elsewhere}, (), {}, nodes=10, groups=range(2), can_compare=True)
    verdict = decide(case._replace(**changes))
    assert " ".join([verdict.kind, *verdict.left]) == expected


@pytest.mark.parametrize(("nodes", "most"), [(1, 0), (2, 1), (9, 1), (10, 2), (1_000, 200)])
def test_a_failed_check_has_the_same_limit(nodes: int, most: int) -> None:
    assert most_quarantined(nodes) == most
    for count in range(most + 1):
        case = Case("b", None, {}, set(map(str, range(count))), {}, nodes, groups=range(1), can_compare=False)
        assert decide(case).kind == ("quarantine" if count < most else "watch")


@pytest.mark.parametrize(
    ("others", "hosts", "needed"),
    [(0, 1, 3), (0, 2, 3), (1, 2, None), (1, 4, 4), (1, 8, 3), (10, 256, 3), (100, 256, 7)],
)
def test_the_more_other_hosts_have_faults_the_more_a_host_needs(others: int, hosts: int, needed: int | None) -> None:
    assert next((count for count in range(3, 21) if stands_out(count, others, hosts)), None) == needed


@pytest.mark.parametrize(
    ("began", "hosts", "is_enough", "expected"),
    [
        (NOW - 1, 2, True, True),
        (NOW - 61, 2, False, True),
        (NOW - 59, 2, False, False),
        (0, 2, True, False),
        (1, 1, True, False),
    ],
)
def test_a_trial_is_confirmed_only_if_the_rank_has_run_elsewhere(
    began: float, hosts: int, is_enough: bool, expected: bool
) -> None:
    assert is_confirmed(Trial("j", "j", 1, 3, 20.0, began), NOW, hosts, is_success_enough=is_enough) is expected
