"""A job with ``--books`` ends only after its last copy, and fails when a later run has taken over the copy."""

from __future__ import annotations

from seamark._protocol.messages import FollowJob, JobStatus, Message, Refused, StopJob, SubmitJob
from seamarkd.common.effects import Send
from seamarkd.coordinator.core import Coordinator
from seamarkd.coordinator.handlers.lifecycle import LAST_COPY_TIMEOUT
from seamarkd.coordinator.model.effects import CopyResult, Effect, LoadPreviousRun
from support.job_specs import job_spec

SPEC = job_spec(independent=True)


class Bench:
    """A coordinator without nodes, whose only job waits for one."""

    def __init__(self) -> None:
        self.core = Coordinator(1)
        request = SubmitJob(1, SPEC, "a", books="/books")
        assert self.core.handle(0.0, b"o", request) == [LoadPreviousRun(b"o", request)], "there may be a copy"
        self.core.begin(0.0, b"o", request, None)
        assert self.status().notice == "/books has no records of a run of this name: this one begins with no shard done"

    def send(self, message: Message, now: float = 1.0) -> list[Effect]:
        return self.core.handle(now, b"o", message)

    def status(self) -> JobStatus:
        (answer,) = self.send(FollowJob(2, "job"))
        assert isinstance(answer, Send)
        assert isinstance(answer.message, JobStatus)
        return answer.message

    def tried(self, trouble: str = "", *, ended: bool = False, superseded: bool = False) -> list[Effect]:
        return self.core.copied(1.0, CopyResult("job", trouble, ended=ended, superseded=superseded))


def test_a_shared_suite_refuses_to_write_copies_for_a_guest() -> None:
    (answer,) = Coordinator(1).handle(0.0, b"o", SubmitJob(1, SPEC, "a", books="/books"), "user-7")
    assert isinstance(answer, Send)
    assert isinstance(answer.message, Refused)
    assert answer.message.reason.startswith("--books: a shared cluster writes no copies")


def test_a_job_is_shown_as_ended_only_after_its_last_copy() -> None:
    bench = Bench()
    bench.send(StopJob(3, "job", "enough"))
    bench.tried()
    assert (bench.status().state, bench.status().sentence) == ("STOPPING", "copies its records to /books")
    bench.tried(ended=True)
    assert (bench.status().state, bench.status().result) == ("CANCELLED", "stopped: enough")


def test_a_job_ends_after_a_timeout_if_its_last_copy_fails() -> None:
    bench = Bench()
    bench.send(StopJob(3, "job", "enough"))
    bench.tried("No space left on device")
    bench.core.tick(LAST_COPY_TIMEOUT)
    assert bench.status().state == "STOPPING"
    bench.core.tick(LAST_COPY_TIMEOUT + 2.0)
    assert bench.status().state == "CANCELLED"
    why = "stopped: enough; its last records were not copied to /books: No space left on device"
    assert bench.status().result == why


def test_the_user_is_told_once_that_copies_fail_and_once_that_they_work_again() -> None:
    bench = Bench()
    assert bench.tried("No space left on device")
    assert not bench.tried("No space left on device")
    assert bench.status().notice.endswith("can't be copied to /books, which is tried again: No space left on device")
    assert bench.tried()
    assert not bench.tried()
    assert bench.status().notice == "its records are copied to /books again"


def test_a_run_fails_when_a_later_run_has_replaced_its_copy() -> None:
    bench = Bench()
    bench.tried(superseded=True)
    bench.tried(superseded=True)
    status = bench.status()
    assert (status.state, status.result) == (
        "FAILED",
        "another run of this job has started, and continues from its records in /books",
    )
