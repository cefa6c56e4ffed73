"""The ZeroMQ topics under which the lighthouse publishes its events. A subscription matches a topic's beginning."""

from __future__ import annotations

ALL_JOBS = b"job/"
EVENT_BEAT_TOPIC = b"beat\0"


def topic(job: str) -> bytes:
    """The topic of a job's events. It ends with a zero byte, so that no topic is the beginning of another."""
    return ALL_JOBS + job.encode() + b"\0"


def topics(job: str | None) -> list[bytes]:
    """What to subscribe to for the events of one job, or of all, and for the idle beat."""
    # The beat comes last, so a subscriber that receives a beat also receives the events.
    return [ALL_JOBS if job is None else topic(job), EVENT_BEAT_TOPIC]
