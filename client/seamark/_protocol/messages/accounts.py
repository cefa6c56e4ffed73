"""Messages for ``seamark report``: how jobs spent their rank time, and what each fault cost."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from seamark._protocol.messages.base import Count, Given, Message, Moment, Name, Part, Remark, Short

Seconds = Annotated[float, Meta(ge=0.0, le=1e15)]
"""Rank-seconds: ten seconds of eight ranks are eighty."""


class JobTime(Part, frozen=True):
    """The time of one run of a job on one day. The classes of rank-seconds add up to the time of all its ranks.

    Attributes:
        job, user: its name, and who submitted it.
        run: the random id of this run (``SubmitJob.submission``).
        day: Unix time of the midnight at which this day began, in the coordinator's time zone.
        ranks: the greatest number of ranks on this day.
        queued: seconds in which the job waited for its first start. It had no ranks yet.
        productive: the ranks computed.
        starting: until the first step of the job.
        checkpointing: all ranks were stalled while one saved a checkpoint.
        repeating: the ranks computed steps again that a fault had undone.
        recovering: from a fault until all ranks computed again.
        waiting: ranks waited for a node, or for other ranks to finish.
        verdicts: the number of verdicts on resumes, by outcome.
    """

    job: Name
    user: Short
    run: Name
    day: Moment
    ranks: Count = 0
    queued: Seconds = 0.0
    productive: Seconds = 0.0
    starting: Seconds = 0.0
    checkpointing: Seconds = 0.0
    repeating: Seconds = 0.0
    recovering: Seconds = 0.0
    waiting: Seconds = 0.0
    verdicts: dict[str, int] = {}


class FaultCost(Part, frozen=True):
    """A fault or another restart of a job, and what it cost.

    Attributes:
        job, user, run: as in ``JobTime``.
        at: Unix time.
        cause: in a word or two, for instance ``SIGKILL`` or ``hang``.
        text: the first line of the cause.
        host: the node of the rank that failed; empty if no node is to blame.
        rank: the rank that failed; -1 if it was none.
        rank_seconds: the time in which ranks did not compute anything new because of the fault.
        steps: how many steps the ranks had to repeat; -1 if unknown.
        count: if a job fails very often, one record stands for this many faults with the same cause and host.
        state_source: where the state came from after the fault, as in ``Stamps``. If ranks differ, it is the farthest.
        step: the finished steps in that state; -1 if unknown.
        pause: seconds from the last step before the fault to the first one after it; 0 if unknown.
        is_planned: nothing has failed, as in a drain.
        verdict: the outcome of the check of the resume that followed; empty if there is none.
    """

    job: Name
    user: Short
    run: Name
    at: Moment
    cause: Remark
    text: Remark = ""
    host: Short = ""
    rank: Annotated[int, Meta(ge=-1)] = -1
    rank_seconds: Seconds = 0.0
    steps: Annotated[int, Meta(ge=-1)] = -1
    count: Count = 1
    state_source: Short = ""
    step: Annotated[int, Meta(ge=-1)] = -1
    pause: Seconds = 0.0
    is_planned: bool = False
    verdict: Short = ""


class ReportRequest(Message, frozen=True):
    """An operator asks for the time of all jobs and the cost of their faults.

    ``since``: Unix time; the answer begins with that day. ``after``: the field ``following`` of the last answer, to get
    the next part.
    """

    type_id = 94
    direction = "operator -> coordinator"
    answer = "Report | Refused"
    request: Count
    since: Moment = 0.0
    after: Given = ""


class Report(Message, frozen=True):
    """One page of the coordinator's accounting records, oldest first. ``following`` is empty on the last page."""

    type_id = 95
    direction = "coordinator -> operator"
    request: Count
    since: Moment
    """Unix time of the midnight with which the whole answer begins."""
    times: list[JobTime]
    faults: list[FaultCost]
    following: Given = ""
    planned: list[FaultCost] = []
    """The planned restarts, which were not caused by faults."""
