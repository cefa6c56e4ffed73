"""What the coordinator tells operators about the checks of a job's resumes."""

from __future__ import annotations

from seamark._protocol.messages.base import Count, Moment, Part
from seamark._protocol.messages.verdicts import ResumeVerdict


class ResumeCheck(Part, frozen=True):
    """A verdict in the record of its job.

    Attributes:
        number: counts the job's verdicts, from 1.
        incident: the number of the incident that the resume has followed; 0 if there was none.
        at: the Unix time at which the verdict has arrived.
    """

    number: Count
    incident: Count
    at: Moment
    verdict: ResumeVerdict


class CheckSummary(Part, frozen=True):
    """The verdicts in a job's status. They lack their losses and suspects, which ``Incidents`` has.

    Attributes:
        counts: the number of all verdicts of the job, by outcome.
        latest: the latest verdicts, oldest first.
        difference: the first verdict that has found a difference.
        continues_from: the step at which the job has resumed the state of an earlier job; 0 if it has not.
    """

    counts: dict[str, int] = {}
    latest: list[ResumeCheck] = []
    difference: ResumeCheck | None = None
    continues_from: Count = 0
