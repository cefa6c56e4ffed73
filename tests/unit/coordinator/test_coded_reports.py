"""Codes decide what a report or a cause means. No text does."""

from __future__ import annotations

import traceback

import pytest

from seamark import RestartAbort
from seamark._base.aborts import BucketAbort, RunRefused, StoppedAsDifferent
from seamark._base.exceptions import StoreUnreachableError
from seamark._base.shortening import run_with
from seamark._engine.bad_steps.verdicts import BadStep
from seamark._objects.outages import unreachable
from seamark._objects.store import BucketUnreachableError, StoreError, abort_after, text_of
from seamark._protocol import cause_codes
from seamark._protocol.codec import decode, encode
from seamark._protocol.messages import (
    AbortJob,
    BucketReport,
    DrillReport,
    ErrorReport,
    HardwareReport,
    LossReport,
    Note,
    OutageReport,
    RankReport,
    ResumeVerdict,
    SaveReport,
    StepLoss,
    TrainingReport,
    WorkerExited,
    advice,
)
from seamark._worker.connection.notices import advice_of
from seamark._worker.errors.error_report import describe
from seamarkd.common.detectors import bad_step_in
from seamarkd.common.worker_exits import exit_cause
from seamarkd.coordinator.model.jobs.notes import MOST_NOTES
from support.coordinator_bench import Bench, restarted

WHO = "job", "job/0", "g0r0"
REPORTS = [
    SaveReport("/saved", 4, "no room"),
    TrainingReport("/saved", saves=3),
    OutageReport("TimeoutError"),
    ErrorReport("KeyError: 'x'", 7, variables=("x",)),
    DrillReport(1, 12),
    ResumeVerdict(3, "differs", "it differs", differs_at=4),
    LossReport((StepLoss(1, 0.5),)),
]
OPTIONS = "--resume-from", "my runs/it's"
OUTAGE = f"can't read objects in s3://b: {unreachable('the connection is refused')}"


@pytest.mark.parametrize("report", [*REPORTS, Note("look", "later", OPTIONS), HardwareReport("a bit"), BucketReport()])
def test_a_report_loses_nothing_on_its_way(report):
    message = RankReport(*WHO, report)
    assert decode(encode(message)) == message


def log_of(error: BaseException) -> list[str]:
    try:
        raise error
    except BaseException:
        return [f"[rank1]: {line}" for line in traceback.format_exc().splitlines()]


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (BadStep("step 3 has put NaN into w"), cause_codes.BAD_STEP),
        (StoreUnreachableError("no answer"), cause_codes.NO_STORE),
        (BucketUnreachableError(OUTAGE), cause_codes.NO_BUCKET),
    ],
)
def test_the_class_of_an_exception_chooses_the_code_and_its_words_do_not(error, code):
    quoting = ValueError(traceback.format_exception_only(error)[0].strip())
    for make, plain in (
        (describe, cause_codes.OTHER),
        (lambda each: exit_cause(1, log_of(each)), cause_codes.UNCAUGHT),
    ):
        assert make(error).code == code
        assert make(quoting).code == plain


def test_a_bad_step_is_recognized_in_a_script_that_records_its_errors():
    cause = exit_cause(1, [*log_of(BadStep("step 3")), "recorded error: BadStep: step 3"])
    assert (cause.code, bad_step_in(cause.text)) == (cause_codes.BAD_STEP, "step 3")


def test_only_the_wrapper_marks_an_exception_as_one_that_comes_again():
    assert describe(KeyError("x"), is_own=True).is_own
    assert not describe(ConnectionError("lost")).is_own


@pytest.mark.parametrize(
    ("abort", "code", "options"),
    [
        (RunRefused(f"it is another run{run_with(OPTIONS)}", OPTIONS), advice.REFUSED, OPTIONS),
        (StoppedAsDifferent("it differs"), advice.STOPPED_AS_DIFFERENT, ("--accept-difference",)),
        (BucketAbort(f"--resume-from: {OUTAGE}"), advice.BUCKET_UNREACHABLE, ()),
    ],
)
def test_an_abort_has_advice_and_a_scripts_own_has_none(abort, code, options):
    assert advice_of(abort) == (code, options)
    assert advice_of(RestartAbort(abort.reason)) == (advice.OTHER_END, ())


def test_an_outage_stays_one_when_it_is_handed_on_as_a_text():
    assert isinstance(abort_after(text_of(BucketUnreachableError(OUTAGE)), "the end"), BucketAbort)
    assert not isinstance(abort_after(text_of(StoreError(OUTAGE)), "the end"), BucketAbort)


@pytest.fixture
def bench():
    made = Bench()
    made.run(wrapped=False)
    return made


@pytest.mark.parametrize(
    ("message", "has_failed"),
    [
        (AbortJob(*WHO, "any words", advice.BUCKET_UNREACHABLE), True),
        (AbortJob(*WHO, OUTAGE, advice.OTHER_END), False),
        (RankReport(*WHO, BucketReport()), True),
        (RankReport("job", "job/0", "an earlier process", BucketReport()), False),
        (RankReport(*WHO, OutageReport(f"ConnectionError: {OUTAGE}")), False),
    ],
)
def test_the_job_knows_whether_its_own_bucket_has_failed(bench, message, has_failed):
    bench.send(message)
    assert bench.job.outages.bucket_failed_in == (0 if has_failed else -1)


@pytest.mark.parametrize(("kind", "generation"), [(BucketUnreachableError, 0), (StoreError, -1), (ValueError, -1)])
def test_an_uncaught_error_of_the_bucket_counts_without_a_report(bench, kind, generation):
    bench.send(WorkerExited(0, "job", 0, "job/0", "g0r0", 1, False, False, False, "", "/log", log_of(kind(OUTAGE)), 0))
    assert bench.job.outages.bucket_failed_in == generation


def test_coded_notes_have_the_texts_of_the_notes(bench):
    for number in range(MOST_NOTES + 5):
        bench.send(RankReport(*WHO, Note(f"{number} " + "x" * 3_000, advice.NOT_PROTECTED)))
    assert [note.text for note in bench.job.texts.coded_notes] == bench.job.texts.notes[:MOST_NOTES]
    (listed,) = bench.core.status(bench.now, 1).jobs
    assert [note.text for note in listed.coded_notes] == listed.notes[:MOST_NOTES]


def test_the_words_of_a_note_give_it_no_code(bench):
    text = f"not protected: it may be another run{run_with(OPTIONS)}"
    bench.send(RankReport(*WHO, Note(text, advice.OTHER_NOTE)))
    assert bench.job.texts.coded_notes == restarted(bench).job.texts.coded_notes == []
