"""``seamark run`` warns once when it restarts a script that Seamark can't continue."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from seamarkd.cli.run.restart_warning import RestartWarning
from support.job_status import job_status

PLAIN = job_status("RUNNING", iteration=-1)
WRAPPED = replace(PLAIN, iteration=0)
FAILED = replace(PLAIN, state="RESTARTING", process_restarts=1)
AGAIN = replace(PLAIN, generation=1, iteration=0, process_restarts=1)
MOVED = replace(AGAIN, process_restarts=0)
STATUSES = {"plain": PLAIN, "wrapped": WRAPPED, "failed": FAILED, "again": AGAIN, "moved": MOVED}
STATUSES["tracked"] = replace(FAILED, tracked=True)


@pytest.mark.parametrize(
    ("history", "warns_at"),
    [
        ("plain plain", []),
        ("plain failed again failed", ["failed"]),
        ("plain again", ["again"]),
        ("plain moved", ["moved"]),
        ("plain wrapped again", []),
        ("again again", []),
        ("plain tracked again", []),
    ],
)
def test_only_the_first_restart_of_a_script_without_the_wrapper_gives_a_warning(
    history: str, warns_at: list[str]
) -> None:
    warning = RestartWarning()
    assert [name for name in history.split() if warning.take(STATUSES[name])] == warns_at


def test_a_failure_in_the_setup_of_a_run_that_was_protected_gives_no_warning() -> None:
    warning = RestartWarning(was_protected=lambda: True)
    assert [warning.take(status) for status in (PLAIN, FAILED, AGAIN)] == ["", "", ""]


def test_a_job_whose_workers_guard_their_outputs_gets_no_warning() -> None:
    warning = RestartWarning()
    warning.call_off()
    assert [warning.take(status) for status in (PLAIN, FAILED, AGAIN)] == ["", "", ""]
