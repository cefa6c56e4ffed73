"""The topics of events, which lighthouses and subscribers of all releases have in common."""

from seamark._protocol.topics import EVENT_BEAT_TOPIC, topic, topics


def test_a_subscriber_of_one_job_gets_its_events_and_the_beat() -> None:
    assert topics("j") == [topic("j"), EVENT_BEAT_TOPIC] == [b"job/j\0", b"beat\0"]
    assert not topic("j2").startswith(topic("j"))


def test_a_subscriber_of_all_jobs_gets_the_events_of_each() -> None:
    assert all(topic(job).startswith(topics(None)[0]) for job in ("j", "k"))
