"""Codes decide what a report or a cause means. Texts decide only for older releases, and never a script's text."""

from __future__ import annotations

import traceback

import pytest
from msgspec.structs import replace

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
    Cause,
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
from seamarkd.common.detectors import bad_step_in, code_of, is_own
from seamarkd.common.older_releases import coded_abort, coded_note
from seamarkd.common.worker_exits import exit_cause
from seamarkd.coordinator.core import Coordinator
from seamarkd.coordinator.model.jobs.notes import MOST_NOTES
from seamarkd.coordinator.model.jobs.record import record
from support.coordinator_bench import Bench, restarted

WHO = "job", "job/0", "g0r0"
IN_JSON = [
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


@pytest.mark.parametrize("report", [*IN_JSON, Note("look", "later", OPTIONS), HardwareReport("a bit"), BucketReport()])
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
        assert not bad_step_in(make(quoting).text)


def test_a_bad_step_is_recognized_in_a_script_that_records_its_errors():
    cause = exit_cause(1, [*log_of(BadStep("step 3")), "recorded error: BadStep: step 3"])
    assert (cause.code, bad_step_in(cause.text)) == (cause_codes.BAD_STEP, "step 3")


def test_only_the_wrapper_marks_an_exception_as_one_that_comes_again():
    assert is_own(describe(KeyError("x"), 3))
    assert not is_own(describe(ConnectionError("lost\nraised after 3 steps")))


@pytest.mark.parametrize(
    ("kind", "text", "code"),
    [
        ("hang", "no rank makes progress: it took no step", cause_codes.JOB_HANG),
        ("node", "node a is gone", cause_codes.ONLY_SILENT),
        ("node", "node a is gone: its host refuses connections", cause_codes.OTHER),
        ("injected", "drill: rank 1 was killed on purpose after 3 steps", cause_codes.DRILL),
        ("signal", "killed by SIGKILL, because its host had no memory left", cause_codes.NO_MEMORY),
        ("exit", "exited with code 1: RuntimeError: [gloo/transport] Connection reset by peer", cause_codes.PEER_GONE),
        ("exit", f"exited with code 1: seamark._objects.store.StoreError: {OUTAGE}", cause_codes.NO_BUCKET),
        ("exit", "exited with code 7", cause_codes.OTHER),
    ],
)
def test_only_a_cause_without_a_code_is_searched(kind, text, code):
    assert code_of(Cause(kind, text=text)) == code
    assert code_of(Cause(kind, text=text, code=cause_codes.OTHER)) == cause_codes.OTHER


@pytest.mark.parametrize(
    ("abort", "code", "options"),
    [
        (RunRefused(f"it is another run{run_with(OPTIONS)}", OPTIONS), advice.REFUSED, OPTIONS),
        (StoppedAsDifferent("--stop-if-different has stopped the job"), advice.STOPPED_AS_DIFFERENT, ()),
        (BucketAbort(f"--resume-from: {OUTAGE}"), advice.BUCKET_UNREACHABLE, ()),
    ],
)
def test_an_abort_has_the_same_advice_in_each_release_and_a_scripts_own_has_none(abort, code, options):
    assert advice_of(abort) == (code, options)
    assert coded_abort(AbortJob(*WHO, abort.reason)) == AbortJob(*WHO, abort.reason, code, options)
    own = AbortJob(*WHO, abort.reason, *advice_of(RestartAbort(abort.reason)))
    assert (coded_abort(own).code, coded_abort(own).options) == (advice.OTHER_END, ())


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
        (AbortJob(*WHO, OUTAGE), True),
        (AbortJob(*WHO, OUTAGE, advice.OTHER_END), False),
        (RankReport(*WHO, BucketReport()), True),
        (RankReport("job", "job/0", "an earlier process", BucketReport()), False),
        (RankReport(*WHO, OutageReport(f"ConnectionError: {OUTAGE}")), False),
    ],
)
def test_the_job_knows_whether_its_own_bucket_has_failed(bench, message, has_failed):
    bench.send(message)
    assert bench.job.outages.bucket_failed_in == (0 if has_failed else -1)


@pytest.mark.parametrize(("kind", "generation"), [(BucketUnreachableError, 0), (StoreError, 0), (ValueError, -1)])
def test_an_uncaught_error_of_the_bucket_counts_without_a_report(bench, kind, generation):
    bench.send(WorkerExited(0, "job", 0, "job/0", "g0r0", 1, False, False, False, "", "/log", log_of(kind(OUTAGE)), 0))
    assert bench.job.outages.bucket_failed_in == generation


def test_coded_notes_have_the_texts_of_the_notes(bench):
    for number in range(MOST_NOTES + 5):
        bench.send(RankReport(*WHO, Note(f"{number} " + "x" * 3_000, advice.NOT_PROTECTED)))
    assert [note.text for note in bench.job.texts.coded_notes] == bench.job.texts.notes[:MOST_NOTES]
    (listed,) = bench.core.status(bench.now, 1).jobs
    assert [note.text for note in listed.coded_notes] == listed.notes[:MOST_NOTES]


def test_only_the_notes_of_older_releases_are_searched(bench):
    text = f"not protected: it may be another run{run_with(OPTIONS)}"
    bench.send(RankReport(*WHO, Note(text, advice.OTHER_NOTE)))
    assert bench.job.texts.coded_notes == restarted(bench).job.texts.coded_notes == []

    later = Coordinator(9)
    later.restore(bench.now, [(replace(record(bench.job), has_codes=False), [])])
    assert later.jobs["job"].texts.coded_notes == [Note(text, advice.NOT_PROTECTED, OPTIONS)]


def test_a_note_that_was_cut_within_its_options_suggests_none():
    assert coded_note(f"go on{run_with(OPTIONS)}"[:-12]).options == ()
