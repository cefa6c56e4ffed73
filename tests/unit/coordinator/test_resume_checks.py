"""The verdicts on resumes and the recorded losses: from the ranks' reports to the status and the metrics."""

from itertools import pairwise

import msgspec
import pytest

from seamark._protocol.messages import (
    CLOSE,
    DIFFERS,
    FELL_BACK,
    IDENTICAL,
    NOT_CHECKED,
    FaultCost,
    Incidents,
    IncidentsRequest,
    JobTime,
    LossReport,
    RankReport,
    ResumeVerdict,
    StepLoss,
)
from seamarkd.common.json_records import from_json, to_json
from seamarkd.coordinator.measures import measure
from seamarkd.coordinator.model.effects import Persist
from seamarkd.coordinator.model.jobs.record import JobRecord, record, restored
from seamarkd.coordinator.model.jobs.status import status
from seamarkd.coordinator.model.training.checks import CHECKS_KEPT, MOST_LOSSES
from seamarkd.views.protection import warnings
from support.coordinator_bench import Bench

SAME = ResumeVerdict(30, IDENTICAL, "checked 4 repeated steps: identical")
OTHER = ResumeVerdict(30, DIFFERS, "the resumed run differs from step 32 on", suspects=("noise", "cache.hits"))


class Checked(Bench):
    def __init__(self):
        super().__init__(policy="any-failed", max_restarts=100)
        self.run(wrapped=False)
        self.job.script.tracked = True

    def tell(self, report, incarnation=""):
        who = "job", "job/0", incarnation or f"g{self.job.generation}r0"
        return self.send(RankReport(*who, report))

    def start_again(self):
        self.all_stopped()
        self.now += 100.0
        self.hello()
        self.core.tick(self.now)
        self.run(wrapped=False)

    def fail(self):
        self.exit(1, -9)
        self.start_again()


def test_a_verdict_belongs_to_the_incident_that_its_process_has_followed():
    job = Checked()
    job.tell(SAME)
    job.fail()
    job.tell(SAME)
    job.exit(1, -9)
    job.tell(SAME)
    job.start_again()
    job.tell(SAME, "g1r0")
    job.tell(SAME)
    assert [check.incident for check in job.job.checks.kept] == [0, 1, 1, 1, 2]
    assert status(job.job, job.now).checks.continues_from == 30


def test_a_difference_that_several_ranks_report_counts_once():
    job = Checked()
    for rank in range(3):
        job.tell(msgspec.structs.replace(OTHER, rank=rank))
    assert job.job.checks.counts == {DIFFERS: 1}


FALL = ResumeVerdict(30, FELL_BACK, "the run falls back to a replay", rung="replay", restarts=True)


def test_a_fall_restarts_the_job_once_and_is_no_failure():
    job = Checked()
    for rank in range(2):
        job.tell(msgspec.structs.replace(FALL, rank=rank))
    assert (job.job.state, job.job.restart.reason) == ("RESTARTING", FALL.text)
    job.start_again()
    assert (job.job.state, job.job.generation, job.job.checks.counts) == ("RUNNING", 1, {FELL_BACK: 1})
    assert (job.job.restart.budget.spent, job.job.restart.progress.faults) == ([], [])
    assert job.job.checks.difference is None


def test_ranks_that_forget_their_fall_use_up_the_restarts():
    job = Checked()
    for _ in range(3):
        job.tell(FALL)
        job.start_again()
    assert len(job.job.restart.budget.spent) == 2


def test_a_fall_of_a_process_that_is_gone_restarts_nothing():
    job = Checked()
    job.fail()
    job.tell(FALL, "g0r0")
    assert (job.job.state, job.job.generation) == ("RUNNING", 1)


def test_a_difference_outlasts_later_verdicts_and_a_restart_of_the_coordinator():
    job = Checked()
    assert any(isinstance(effect, Persist) for effect in job.tell(OTHER))
    for _ in range(2 * CHECKS_KEPT):
        job.tell(SAME)
    again = restored(job.now, from_json(to_json(record(job.job)), JobRecord), [])
    assert (len(again.checks.kept), again.checks.kept[0].verdict) == (CHECKS_KEPT + 1, OTHER)
    shown = status(again, job.now)
    assert shown.checks.counts == {DIFFERS: 1, IDENTICAL: 2 * CHECKS_KEPT}
    assert list(warnings(shown).values()) == [OTHER.text]


def test_a_difference_is_a_verdict_and_no_note():
    job = Checked()
    job.tell(OTHER)
    for shown in (status(job.job, job.now), *job.core.status(job.now, 0).jobs):
        assert (shown.notes, shown.notice, shown.checks.difference.verdict.text) == ([], "", OTHER.text)
    job.send(IncidentsRequest(1, "job"))
    (answer,) = job.told(Incidents)
    assert answer.checks[0].verdict == OTHER


def test_the_metrics_and_the_accounts_count_each_outcome():
    job = Checked()
    job.tell(ResumeVerdict(10, "of a later release", "?"))
    job.fail()
    job.tell(OTHER)
    job.tell(ResumeVerdict(5, CLOSE, "of a second loop"))
    metrics = measure(job.core, job.now)
    assert metrics["seamark_resume_checks_total"] == {
        "identical": 0,
        "close": 1,
        "incomplete": 0,
        "equivalent": 0,
        "differs": 1,
        "fell_back": 0,
        "not_checked": 1,
    }
    assert metrics["seamark_job_resume_differs"] == {"job": 1.0}
    stored = job.core.accounts.take_unsaved(job.now, all_jobs=True)
    (time,) = [from_json(value, JobTime) for key, value in stored.items() if "/t/" in key]
    (fault,) = [from_json(value, FaultCost) for key, value in stored.items() if "/f/" in key]
    assert (time.verdicts, fault.verdict) == ({NOT_CHECKED: 1, DIFFERS: 1, CLOSE: 1}, DIFFERS)


@pytest.mark.parametrize("steps", [range(0, 500_000, 100), [*range(50)] * 100], ids=["long run", "many resumes"])
def test_losses_are_thinned_and_cause_no_write(steps):
    job = Checked()
    for at in range(0, len(steps), 10):
        assert job.tell(LossReport(tuple(StepLoss(step, 0.5) for step in steps[at : at + 10]))) == []
    kept = [loss.step for loss in job.job.steps.losses]
    assert len(kept) <= MOST_LOSSES
    assert (kept[0], kept[-1]) == (0, steps[-1])
    assert max(later - step for step, later in pairwise(kept)) <= max(steps[-1] / 100, 50)
