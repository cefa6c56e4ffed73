"""When the other hosts wait for a new master, and what its job takes over from them."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from seamark._base.environment import AUTO_RESUME, EARLIER_MASTERS, FIRST_JOB, FROM_SCRATCH, RESUME_STEP
from seamark._base.job_settings import JOB_SECRET
from seamark._protocol import cause_codes
from seamark._protocol.codec import decode, encode
from seamark._protocol.messages import (
    ALL_RESTARTED,
    OVERTAKEN,
    RANKS,
    REPAIRED,
    UNDECIDED,
    Cause,
    EarlierJob,
    Failure,
    FailureEvent,
    Incident,
    Incidents,
    JobStatus,
    NodeHello,
    Refused,
    RunHistory,
    Stamps,
    StopJob,
    StopWorkers,
    SubmitJob,
    Timeline,
)
from seamarkd.cli.run.history_copy import history_of, newest_within
from seamarkd.common.detectors import NO_RANK_WORKS, is_planned
from seamarkd.common.effects import Send
from seamarkd.common.job_identity import as_earlier_job
from seamarkd.config.rendezvous import RendezvousOptions, find_rendezvous
from seamarkd.coordinator.model.cluster import STOP_GRACE
from seamarkd.coordinator.model.effects import Persist
from seamarkd.coordinator.model.failures.incidents import KEPT
from seamarkd.coordinator.model.jobs.status import status
from seamarkd.coordinator.model.nodes.expected_hosts import ExpectedHosts
from seamarkd.coordinator.model.nodes.name_claims import HELD
from support.coordinator_bench import Bench

POD = {"KUBERNETES_SERVICE_HOST": "10.0.0.1"}
SRUN = {"SLURM_JOB_ID": "7", "SLURM_STEP_ID": "0", "SLURM_PROCID": "0", "SLURM_NODEID": "0"}
SRUN |= {"SLURM_STEP_NUM_NODES": "2", "SLURM_STEP_NUM_TASKS": "2", "SLURM_STEP_NODELIST": "gpu-[1-2]"}
LEAVES = StopJob(2, "job", "SIGTERM", master_leaves=True)
WAITING = {"min_nodes": 2, "max_nodes": 2}
CANCEL = StopJob(3, "job", "enough")
JOB_HANGS = Cause(kind="hang", text=NO_RANK_WORKS, code=cause_codes.JOB_HANG)
HANG = Failure("faulted", "old/0", "i", 0, "n0", 0, JOB_HANGS, -1.0, 9e6, 9e6, "agent")


def master(environ: dict[str, str] = POD, **changes: Any) -> Bench:
    """The coordinator of a master whose job has not started any workers."""
    bench = Bench(**changes)
    rendezvous = find_rendezvous(RendezvousOptions(master_addr="a", node_rank=0), None, 2, environ)
    assert rendezvous is not None
    bench.core.cluster.expected = ExpectedHosts(rendezvous, "n0")
    return bench


def join(bench: Bench, history: RunHistory | None, host: str = "n1") -> JobStatus:
    bench.send(decode(encode(SubmitJob(1, bench.spec, f"of {host}", host=host, history=history))), host.encode())
    return bench.told(JobStatus)[0]


def incident(number: int, **changes: Any) -> Incident:
    made = Incident(number, RANKS, 0, [HANG], [], 1, 9e6, [], {}, {}, [], outcome=REPAIRED)
    return replace(made, **changes)


def history(*incidents: Incident, **changes: Any) -> RunHistory:
    count = incidents[-1].number if incidents else 0
    made = RunHistory("old", count, {REPAIRED: count} if count else {}, list(incidents), generation=4)
    return replace(made, **changes)


@pytest.mark.parametrize(
    ("environ", "setting", "stops", "waits"),
    [
        (POD, "", [LEAVES], True),
        (POD, "", [LEAVES, LEAVES], True),
        ({}, "", [LEAVES], False),
        (POD | SRUN, "", [LEAVES], False),
        (POD, "stop", [LEAVES], False),
        ({}, "leave", [LEAVES], True),
        (POD, "", [CANCEL], False),
        (POD, "", [CANCEL, LEAVES], False),
        (POD, "", [LEAVES, CANCEL, LEAVES], False),
    ],
)
def test_the_other_hosts_wait_only_after_a_preemption(
    environ: dict[str, str], setting: str, stops: list[StopJob], waits: bool
) -> None:
    bench = master(environ, env={"SEAMARK_MASTER_SIGTERM": setting})
    bench.run()
    for stop in stops:
        bench.send(stop)
    bench.all_stopped()
    last = status(bench.job, bench.now)
    assert (last.state, last.awaits_master) == ("CANCELLED", waits)


def test_a_job_that_has_succeeded_waits_for_no_master() -> None:
    bench = master()
    bench.run(wrapped=False)
    for rank in range(2):
        bench.exit(rank, 0, completed=True)
    bench.send(LEAVES)
    assert not bench.job.ending.awaits_master


def test_a_host_that_joins_while_the_master_leaves_is_told_to_wait() -> None:
    bench = master()
    bench.send(LEAVES)
    bench.all_stopped()
    assert join(bench, None).awaits_master


@pytest.mark.parametrize("preemption", ["", "a notice"])
def test_the_loss_of_the_master_is_one_more_restart_of_all(preemption: str) -> None:
    bench = master()
    old = [incident(6), incident(7)]
    answer = join(bench, history(*old, dates={7: 70.0}, end_date=80.0, preemption=preemption))
    assert (answer.incidents, answer.inherited, answer.outcomes) == (8, 8, {REPAIRED: 7, ALL_RESTARTED: 1})
    (stored,) = (effect.incidents for effect in bench.said if isinstance(effect, Persist))
    assert list(stored[:2]) == old
    assert is_planned(stored[2].failures[0]) is bool(preemption)
    assert bench.job.incident_dates == {7: 70.0, 8: 80.0}


def test_incidents_without_an_outcome_or_a_record_are_overtaken() -> None:
    bench = master()
    answer = join(bench, history(incident(1, outcome=UNDECIDED, next_iteration=-1), count=2, outcomes={}))
    assert answer.outcomes == {OVERTAKEN: 2, ALL_RESTARTED: 1}
    assert [(one.number, one.outcome) for one in bench.job.incidents.incidents] == [(1, OVERTAKEN), (3, ALL_RESTARTED)]
    assert not bench.job.incidents.is_open


def test_a_master_that_has_started_no_workers_adds_no_restart() -> None:
    assert join(master(), history(incident(1), generation=-1)).incidents == 1
    assert join(master(), history(generation=-1)).incidents == 0


def test_the_longest_history_wins_until_the_workers_start() -> None:
    bench = master()
    offers = [history(), history(incident(2)), history(incident(2)), history(incident(1))]
    assert [join(bench, offer, f"n{at}").incidents for at, offer in enumerate(offers)] == [1, 3, 3, 3]
    bench.run()
    assert join(bench, history(incident(9)), "late").incidents == 3


def test_the_history_changes_neither_the_budget_nor_the_generations() -> None:
    bench = master(max_restarts=1)
    join(bench, history(incident(1, ended_generation=3)))
    bench.run(wrapped=False)
    assert bench.job.generation == 0
    assert bench.job.incidents.before_resume(0) == 2
    bench.exit(0, 1)
    bench.all_stopped()
    bench.start_workers()
    after = status(bench.job, bench.now)
    assert (after.state, after.generation, after.incidents, after.outcomes[ALL_RESTARTED]) == ("RUNNING", 1, 3, 2)


def test_a_report_belongs_to_no_inherited_incident_with_the_same_iteration() -> None:
    bench = master()
    join(bench, history(incident(1)))
    log = bench.job.incidents
    assert not log.timeline(Timeline("job", "job/0", "i", 0, 1, Stamps()))
    assert log.failed(FailureEvent("job", RANKS, 1, 1, replace(HANG, member="job/0")))
    assert log.incidents[0] == incident(1)
    assert [one.number for one in log.take_unaccounted()] == [3]


def test_the_records_are_bounded_and_keep_their_numbers() -> None:
    old = [incident(number) for number in range(1, KEPT + 1)]
    assert newest_within(old, 2 * len(msgspec.msgpack.encode(old[-1]))) == old[-2:]
    assert newest_within(old, 1) == []
    bench = master()
    join(bench, history(*old))
    assert [one.number for one in bench.job.incidents.incidents] == list(range(2, KEPT + 2))


def test_a_command_passes_on_only_what_its_last_status_has_counted() -> None:
    bench = master()
    waiting = replace(status(bench.job, 0.0), world_size=0)
    assert history_of(waiting, None, -1.0, 5.0) is None
    running = replace(waiting, world_size=2, incidents=1)
    found = history_of(running, Incidents(1, "job", [incident(1), incident(2)]), -1.0, 5.0)
    assert found is not None
    assert (found.count, found.incidents, found.generation) == (1, [incident(1)], 0)


def test_a_replacement_ends_the_write_of_a_leaving_host_and_then_gets_its_name() -> None:
    bench = master(min_nodes=2, max_nodes=2)
    bench.send(NodeHello("n1", "old", "tcp://10.0.0.1:1", 8, draining="its command has got SIGTERM"), b"old")
    replacement = NodeHello("n1", "new", "tcp://10.0.0.2:1", 8)
    (sent,) = bench.send(replacement, b"new")
    assert sent == Send(b"old", StopWorkers(0, "job", 0, STOP_GRACE, final=True, goes_on=True))
    bench.now += HELD + 0.1
    bench.send(replacement, b"new")
    assert bench.job.state == "STARTING"


def offer(bench: Bench, earlier: EarlierJob, host: str = "n1") -> str:
    """Returns why the coordinator refuses a host that brings its memory, or an empty text."""
    request = SubmitJob(1, bench.spec, f"of {host}", host=host, continues=earlier)
    answers = [effect.message for effect in bench.send(decode(encode(request)), host.encode()) if type(effect) is Send]
    return "".join(answer.reason for answer in answers if isinstance(answer, Refused))


def lost_job(bench: Bench, **env: str) -> EarlierJob:
    return as_earlier_job(replace(bench.spec, name="old", env=bench.spec.env | env))


def test_the_ranks_of_each_new_master_have_the_identity_of_the_first_job() -> None:
    second = master(**WAITING, env={AUTO_RESUME: "second", JOB_SECRET.name: "new"})
    earlier = lost_job(second, **{AUTO_RESUME: "first", JOB_SECRET.name: "old"})
    assert [offer(second, earlier, host) for host in ("n1", "n2")] == ["", ""]
    assert second.job.spec.env == {AUTO_RESUME: "first", JOB_SECRET.name: "new", FIRST_JOB: "old", EARLIER_MASTERS: "1"}
    third = master(**WAITING, env={AUTO_RESUME: "third"})
    assert not offer(third, as_earlier_job(second.job.spec))
    assert third.job.spec.env == {AUTO_RESUME: "first", FIRST_JOB: "old", EARLIER_MASTERS: "2"}


@pytest.mark.parametrize("env", [{FROM_SCRATCH: "1"}, {RESUME_STEP: "7"}, {"SEAMARK_SAVE_EVERY": "60"}])
def test_a_job_with_other_settings_does_not_go_on_from_memory(env: dict[str, str]) -> None:
    bench = master(**WAITING, env=env)
    assert "other settings" in offer(bench, as_earlier_job(replace(bench.spec, env={})))
    assert bench.job.spec.env == env
    assert "of n1" not in bench.job.origin.commands


def test_a_job_continues_only_one_earlier_job_and_only_before_its_start() -> None:
    bench = master(**WAITING)
    assert not offer(bench, lost_job(bench))
    assert "another host" in offer(bench, lost_job(bench, **{EARLIER_MASTERS: "1"}), "n2")
    bench.hello("n1")
    assert "started without" in offer(bench, lost_job(bench), "late")
