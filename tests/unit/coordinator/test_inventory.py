"""A coordinator that was restored from a copy asks the nodes what runs, before it does anything."""

from __future__ import annotations

from msgspec.structs import replace

from seamark._protocol.messages import (
    Beat,
    BeatAnswer,
    FollowJob,
    JobStatus,
    NodeHello,
    PrepareJob,
    Refused,
    Roster,
    StopJob,
    StopWorkers,
    SubmitJob,
    Welcome,
    WorkerExited,
)
from seamarkd.coordinator.core import Coordinator
from seamarkd.coordinator.handlers.adoption import ENDED_UNSEEN
from seamarkd.coordinator.model.effects import Persist, ToLighthouse
from seamarkd.coordinator.model.jobs.record import restored
from support.copied_jobs import SLOTS, SPEC, record, roster
from support.job_specs import job_spec
from support.restored_head import Head, sent


def test_a_job_that_runs_is_taken_over_without_a_new_rank() -> None:
    head = Head(record())
    head.hello("a", roster("job/0"))
    effects = [*head.hello("b", roster("job/1")), *head.pass_time()]
    assert not sent(effects, PrepareJob)
    assert not sent(effects, StopWorkers)
    (persisted,) = [effect for effect in effects if isinstance(effect, Persist)]
    assert (persisted.record.state, persisted.record.unconfirmed, persisted.fresh) == ("RUNNING", False, False)
    told = [
        effect.message for effect in effects if isinstance(effect, ToLighthouse) and isinstance(effect.message, Roster)
    ]
    assert (told[0].slots, told[0].running) == (SLOTS, True)
    # The nodes introduce themselves again, because their reports until now had no effect.
    (answer,) = sent(head.send("a", Beat("a", "ia", 2)), BeatAnswer)
    assert not answer.known


def test_a_job_that_no_node_has_is_not_started_again() -> None:
    head = Head(record())
    head.hello("a")
    head.hello("b")
    effects = head.pass_time(60.0)
    assert not sent(effects, PrepareJob)
    job = head.core.jobs["job"]
    assert job.state == "FAILED"
    assert job.ending.result.startswith(ENDED_UNSEEN)


def test_a_job_that_only_the_nodes_know_is_taken_over_as_a_new_one() -> None:
    head = Head()
    head.hello("a", roster("job/0"))
    effects = [*head.hello("b", roster("job/1")), *head.pass_time()]
    (persisted,) = [effect for effect in effects if isinstance(effect, Persist)]
    assert (persisted.fresh, persisted.record.submission) == (True, "first")
    assert head.core.jobs["job"].state == "RUNNING"


def test_another_run_of_an_ended_job_is_taken_over() -> None:
    head = Head(replace(record("SUCCEEDED"), submission="earlier"))
    assert head.send("user", FollowJob(1, "job")) == [], "the earlier run is not the one that this user follows"
    head.hello("a", roster("job/0"))
    head.hello("b", roster("job/1"))
    assert [job.state for job in head.core.status(head.now, 1).jobs] == ["RUNNING"]
    assert sent(head.send("user", FollowJob(2, "job")), JobStatus)[0].state == "RUNNING"
    head.pass_time()
    assert (head.core.jobs["job"].state, head.core.jobs["job"].origin.submission) == ("RUNNING", "first")


def test_an_earlier_run_does_not_replace_a_later_one_that_has_ended_since() -> None:
    """Its node was cut off all the time."""
    head = Head()
    head.core.jobs["job"] = restored(head.now, replace(record("SUCCEEDED"), submission="later", unconfirmed=False), [])
    effects = head.hello("a", roster("job/0"))
    head.pass_time()
    assert head.core.jobs["job"].origin.submission == "later"
    assert [order.final for order in sent(effects, StopWorkers)] == [True], "no rank of the earlier run may go on"


def test_a_newer_run_is_not_stopped_for_one_that_has_left_the_node() -> None:
    head = Head(replace(record("SUCCEEDED"), submission="earlier", former_nodes=["a"]))
    effects = [*head.hello("a", roster("job/0")), *head.hello("b", roster("job/1")), *head.pass_time()]
    assert not sent(effects, StopWorkers)
    assert head.core.jobs["job"].origin.submission == "first"


def test_a_job_that_is_pending_in_the_copy_continues_where_it_already_runs() -> None:
    head = Head(replace(record("PENDING"), slots=[], store_node="", unconfirmed=False))
    effects = [*head.hello("a", roster("job/0")), *head.hello("b", roster("job/1")), *head.pass_time()]
    assert not sent(effects, StopWorkers)
    assert not sent(effects, PrepareJob)
    assert head.core.jobs["job"].state == "RUNNING"


def test_a_node_that_comes_late_with_a_job_that_seemed_to_have_ended_gets_it_back() -> None:
    head = Head(record())
    head.hello("a")
    head.hello("b")
    head.pass_time()
    assert head.core.jobs["job"].state == "FAILED"
    here = [replace(slot, node="c") for slot in SLOTS]
    head.hello("c", roster("job/0", "job/1", slots=here, store_node="c"))
    effects = head.pass_time()
    assert head.core.jobs["job"].state == "RUNNING"
    assert not sent(effects, StopWorkers)


def test_ranks_of_a_job_that_was_submitted_again_are_stopped_when_their_node_is_back() -> None:
    head = Head()
    head.hello("a")
    head.hello("b")
    head.pass_time()
    assert sent(head.send("user", SubmitJob(1, SPEC, "second")), JobStatus)
    hello = NodeHello("c", "ic", "ipc:///a", 2, "seamark 0.2.0")
    head.send("c", hello)
    (stop,) = sent(head.send("c", roster("job/0", "job/1")), StopWorkers)
    assert (stop.job, stop.final) == ("job", True)


def test_no_new_rank_gets_the_slots_of_a_job_that_is_left_alone() -> None:
    head = Head()
    head.hello("a", roster("job/0"))
    head.hello("b", roster("job/1", generation=1))
    head.pass_time()
    assert "job" not in head.core.jobs
    (shown,) = head.core.status(head.now, 1).jobs
    assert (shown.job, shown.state, shown.alive) == ("job", "RUNNING", 2)
    assert "a, b disagree on the job's submission or generation" in shown.notice
    assert "seamark cancel job" in shown.notice
    assert {node.node: node.used for node in head.core.status(head.now, 1).nodes} == {"a": 1, "b": 1}
    head.send("user", SubmitJob(1, job_spec("other", nproc_per_node=2), "o"))
    assert head.core.jobs["other"].state == "PENDING"
    (refused,) = sent(head.send("user", SubmitJob(2, SPEC, "again")), Refused)
    assert refused.code == "NAME_TAKEN"


def test_a_job_that_is_left_alone_can_be_cancelled() -> None:
    head = Head()
    head.hello("a", roster("job/0"))
    head.hello("b", roster("job/1", generation=1))
    head.pass_time()
    effects = head.send("user", StopJob(1, "job", "enough"))
    assert [order.final for order in sent(effects, StopWorkers)] == [True, True]
    assert sent(effects, JobStatus)[0].state == "STOPPING"
    assert head.core.inventory.jobs == {}


def test_requests_are_deferred_while_the_nodes_are_asked() -> None:
    head = Head(record())
    assert head.send("user", SubmitJob(1, job_spec("new"), "n")) == [], "the command asks again"
    assert head.send("user", FollowJob(2, "unknown")) == []
    (status,) = sent(head.send("user", FollowJob(3, "job")), JobStatus)
    assert (status.state, status.sentence) == ("RUNNING", "asks the nodes whether the job is still running")
    exited = WorkerExited(4, "job", 0, "job/0", "i", 0, False, True, False, "", "/log", [], 0)
    assert head.send("a", exited) == [], "the agent repeats it until the job is taken over"
    head.hello("a")
    head.pass_time()
    assert sent(head.send("user", FollowJob(5, "unknown")), Refused)
    assert sent(head.send("user", SubmitJob(1, job_spec("new"), "n")), JobStatus)


def test_a_waiting_job_of_a_coordinator_that_had_ended_starts() -> None:
    waiting = replace(record("PENDING"), slots=[], store_node="", unconfirmed=False)
    head = Head(waiting)
    head.hello("a")
    assert sent([*head.hello("b"), *head.pass_time(1.0)], PrepareJob)


def test_a_node_that_has_not_reported_its_jobs_gets_no_new_rank() -> None:
    head = Head(replace(record("PENDING"), slots=[], store_node="", unconfirmed=False))
    for name in ("a", "b"):
        head.send(name, NodeHello(name, f"i{name}", "ipc:///a", 2, "seamark 0.2.0"))
    assert not sent(head.core.tick(head.now), PrepareJob)


def test_a_coordinator_that_was_not_restored_asks_nothing() -> None:
    core = Coordinator(1)
    (welcome,) = sent(core.handle(0.0, b"a", NodeHello("a", "i", "ipc:///a", 2, "seamark 0.2.0")), Welcome)
    assert not welcome.tell_jobs
    assert core.handle(0.0, b"a", roster("job/0")) == []
    assert core.inventory.jobs == {}


def test_only_the_first_coordinator_after_a_restore_lets_new_jobs_wait() -> None:
    head = Head()
    head.core.inventory.begin(head.now, first=False)
    assert sent(head.send("user", SubmitJob(1, SPEC, "new")), JobStatus)
    assert head.core.cluster.asks_for_jobs, "a node with a job that was left alone may still introduce itself"


def test_a_roster_of_a_node_is_refused_unless_a_restored_coordinator_has_asked_for_it() -> None:
    """Otherwise the key of a node could change any job."""
    head = Head()
    assert head.core.foreign("a", roster("job/0")), "it has not introduced itself"
    head.send("a", NodeHello("a", "ia", "ipc:///a", 2, "seamark 0.2.0"))
    assert not head.core.foreign("a", roster("job/0"))
    head.hello("a")
    assert head.core.foreign("a", roster("job/0")), "it has told all"
    ordinary = Coordinator(1)
    ordinary.handle(0.0, b"a", NodeHello("a", "ia", "ipc:///a", 2, "seamark 0.2.0"))
    assert ordinary.foreign("a", roster("job/0"))
