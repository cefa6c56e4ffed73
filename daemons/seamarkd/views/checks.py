"""Describes the verdicts on a job's resumes."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from seamark._protocol.messages import DIFFERS, FELL_BACK, OUTCOMES, JobStatus, ResumeCheck, ResumeVerdict


def verdict_line(verdict: ResumeVerdict) -> str:
    """Describes a verdict in a line that stands alone."""
    if verdict.outcome == DIFFERS:
        return f"warning: {verdict.text}"
    if verdict.outcome == FELL_BACK:
        return verdict.text
    return f"resumed from step {verdict.resumed_from}; {verdict.text}"


def suspect_lines(verdict: ResumeVerdict) -> list[str]:
    """Names all objects that a resume has not restored and, if the run differs, those that may explain that."""
    suspects = verdict.suspects if verdict.outcome in (DIFFERS, FELL_BACK) else ()
    lists = (("not restored", verdict.not_restored), ("suspects", suspects))
    return [f"{label}: {', '.join(names)}" for label, names in lists if names]


def counts_line(counts: Mapping[str, int]) -> str:
    """Sums up verdicts from their numbers by outcome. Returns an empty string if there are none."""
    found = [(counts[outcome], outcome) for outcome in OUTCOMES if counts.get(outcome)]
    parts = ", ".join(f"{count} {'different' if outcome == DIFFERS else outcome}" for count, outcome in found)
    return f"resumes: {parts}" if parts else ""


def first_difference(checks: Iterable[ResumeCheck]) -> ResumeCheck | None:
    """Returns the first of the verdicts that has found a difference."""
    return next((check for check in checks if check.verdict.outcome == DIFFERS), None)


def difference_of(job: JobStatus) -> str:
    """Returns the text of a job's first difference, or an empty string."""
    return job.checks.difference.verdict.text if job.checks and job.checks.difference else ""
