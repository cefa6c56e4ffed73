"""What a fault would cost a job, and what its restarts have cost: from the reports to the words."""

import pytest
from msgspec.structs import replace

from seamark._protocol.messages import (
    RANKS,
    Beat,
    FailureEvent,
    JobProgress,
    KeptStep,
    RankReport,
    SaveReport,
    SnapshotReport,
    Stamps,
    Timeline,
    TrainingReport,
    WorkerExited,
)
from seamarkd.common.timeline import outcome
from seamarkd.coordinator.measures import measure
from seamarkd.coordinator.model.jobs.record import record
from seamarkd.coordinator.model.jobs.status import status
from seamarkd.coordinator.model.training.accounts import OPEN, STEPS_INTERVAL
from seamarkd.coordinator.model.training.protection import LATE_AFTER, NO_COPIES, NO_ROOM, STILL_AFTER
from seamarkd.views.failures import describe, what_followed
from seamarkd.views.protection import describe_protection, warnings
from support.coordinator_bench import WORLD, Bench, lost_node, restarted

MEMBERS = [f"job/{rank}" for rank in range(WORLD)]


class Training(Bench):
    """A tracked job without the wrapper."""

    def __init__(self, **changes):
        super().__init__(**changes)
        self.pings = 0
        self.run(wrapped=False)
        self.tell(TrainingReport("/ckpt"))

    @property
    def status(self):
        return status(self.job, self.now)

    def tell(self, report):
        self.send(RankReport("job", "job/0", "i", report))

    def step(self, step, after=1.0, *, between_loops=False, **snapshots):
        self.now, self.pings = self.now + after, self.pings + 1
        report = JobProgress("job", dict.fromkeys(MEMBERS, self.pings), {}, tracked=True, between_loops=between_loops)
        kept = SnapshotReport(step, **{"in_memory": step, "seconds": 0.016, "share": 0.012} | snapshots)
        self.send(Beat("n0", "i", 1))
        self.send(replace(report, committed=dict.fromkeys(MEMBERS, step), snapshots=kept))

    def restart(self):
        self.all_stopped()
        self.now += 1.0
        self.core.tick(self.now)
        self.run(wrapped=False)
        self.pings = 0
        self.send(JobProgress("job", dict.fromkeys(MEMBERS, 0), {}))

    def first_step(self, **stamps):
        for member in MEMBERS:
            who = "job", member, self.job.processes[member].incarnation
            self.send(Timeline(*who, -1, 0, Stamps(first_step=1.0, **stamps), plain_loop=True))


def test_the_line_has_the_newest_step_of_each_place_with_its_age():
    job = Training()
    job.tell(SaveReport(directory="/ckpt", step=100))
    job.step(119, 180.0, on_other_host=117, wants_copies=True)
    job.step(121, in_memory=120, on_other_host=117, wants_copies=True, state_bytes=10**9, memory_bytes=7 * 10**9)
    job.job.spares.warm["n7"] = "ready"
    assert describe_protection(job.status) == (
        "a failure now repeats 1 step · in memory: step 120, 0.0 s ago · on another host: step 117, 1.0 s ago · on the "
        "disk: step 100, 3 min ago · a lost machine costs: 4 steps · snapshots: 16 ms each, 1.2 % of the time · "
        "host memory: 7.0 GB, for a state of 1.0 GB · spare node: n7 is warm"
    )
    assert warnings(job.status) == {}
    metrics = measure(job.core, job.now)
    assert metrics["seamark_job_kept_step"] == {
        ("job", "memory"): 120,
        ("job", "other host"): 117,
        ("job", "disk"): 100,
    }
    assert metrics["seamark_job_kept_step_age_seconds"]["job", "disk"] == 181.0
    assert [point.value for point in job.job.protection.at_risk["disk"].points] == [19, 21]


def test_a_step_that_an_earlier_run_has_saved_has_no_age():
    job = Training()
    job.tell(SaveReport(directory="/ckpt", step=55, found=True))
    assert job.status.protection.kept == {"disk": KeptStep(55, -1.0)}


def test_a_job_without_snapshots_says_so():
    bench = Bench()
    bench.run(wrapped=False)
    assert describe_protection(status(bench.job, 1.0)) == "snapshots: none · spare node: none"


@pytest.mark.parametrize(
    ("report", "why"),
    [
        ({"has_room": False, "in_memory": -1}, NO_ROOM),
        ({"wants_copies": True, "has_room_for_copies": False}, NO_COPIES),
    ],
)
def test_too_little_memory_is_a_warning(report, why):
    job = Training()
    job.step(5, **report)
    assert [*warnings(job.status).values()] == [why]
    assert measure(job.core, job.now)["seamark_job_protection_dropped"] == {"job": 1}


@pytest.mark.parametrize(("seconds", "has_stopped"), [(0.016, True), (3.0, False)])
def test_snapshots_have_stopped_only_if_they_are_far_later_than_their_cost_explains(seconds, has_stopped):
    job = Training()
    for step in range(1, int(LATE_AFTER) + 5):
        job.step(step, in_memory=1, seconds=seconds, share=0.02)
    assert ("snapshots have stopped" in job.status.protection.dropped) == has_stopped


def test_a_job_stands_still_after_a_longer_gap_than_it_has_had():
    job = Training()
    job.now += 10 * STILL_AFTER
    assert job.status.still_for == 0, "it has not begun"
    job.step(1)
    job.now += STILL_AFTER + 10
    assert [*warnings(job.status).values()] == ["stalled: no step for 40 s"]
    job.step(2, 0.0)
    job.now += STILL_AFTER + 15
    assert job.status.still_for == 0, "it evaluates for so long"
    job.step(3, between_loops=True)
    job.now += 100 * STILL_AFTER
    assert job.status.still_for == 0, "its training is over"


def test_the_step_stays_through_a_restart_and_beyond_the_end():
    job = Training()
    job.step(40)
    job.exit(1, -9)
    job.restart()
    job.send(JobProgress("job", dict.fromkeys(MEMBERS, 3), {}))
    assert job.status.step == 40, "batches that are loaded again are no steps"
    assert job.status.protection.kept["memory"].step == 40, "it outlives the processes"
    job.step(31)
    assert job.status.step == 31
    for rank in range(WORLD):
        job.exit(rank, 0, completed=True)
    job.all_stopped()
    assert (restarted(job).status.state, job.status.step) == ("SUCCEEDED", 31)


def test_a_kill_that_no_lighthouse_has_published_is_an_incident_with_the_time_of_the_last_step():
    job = Training()
    job.step(40)
    job.now = 100.0
    restarted(job).hello()
    job.send(WorkerExited(0, "job", 0, "job/1", "g0r1", -9, False, False, False, "", "/log", [], 0))
    job.restart()
    job.now = 103.0
    for _ in ("the ranks of a launcher", "report as one member"):
        job.first_step(step=60, repeated_steps=1, state_source="memory", pause=50.0)
    (incident,) = job.job.incidents.incidents
    assert describe(incident.failures[0]) == "rank 1 on n0 lost: killed by SIGKILL"
    assert what_followed(incident) == ["all processes were restarted"]
    assert dict(outcome(incident)) == {
        "state": "step 60 from the host's memory, 1 step repeated",
        "pause": "50.0 s from the last step to the next one",
    }
    assert job.job.incident_dates == {1: 53.0}
    assert measure(job.core, job.now)["seamark_repeated_steps_total"] == 1


@pytest.mark.parametrize(("ordered", "culprit"), [(False, 1), (True, 0)])
def test_an_unpublished_kill_is_the_cause_although_its_peer_was_reported_first(ordered, culprit):
    job = Training()
    error = "RuntimeError: [gloo/transport/tcp/pair.cc:561] Connection closed by peer"
    tail = ["Traceback (most recent call last):", error]
    job.send(WorkerExited(0, "job", 0, "job/0", "g0r0", 1, False, False, False, "", "/log", tail, 0))
    job.send(WorkerExited(0, "job", 0, "job/1", "g0r1", -9, False, False, ordered, "", "/log", [], 0))
    assert "by peer" not in job.job.texts.sentence
    job.restart()
    (incident,) = job.job.incidents.incidents
    assert (incident.failures[0].rank, incident.failures[0].node) == (culprit, "n0")
    assert job.job.restart.reason.startswith(f"rank {culprit} ")


def test_an_event_that_is_slower_than_the_restart_belongs_to_its_incident():
    job = Training()
    job.exit(1, -9)
    job.exit(0, 1)
    job.restart()
    (incident,) = job.job.incidents.incidents
    for sequence, rank in enumerate((1, 0), 1):
        late = replace(incident.failures[0], member=f"job/{rank}", rank=rank, incarnation=f"g0r{rank}", detected_at=9.0)
        job.core.from_lighthouse(job.now, FailureEvent("job", RANKS, 1, sequence, late))
    assert [[one.rank for one in incident.failures] for incident in job.job.incidents.incidents] == [[1, 0]]
    assert not job.job.incidents.is_open


def test_after_a_power_cut_the_stored_step_gives_the_count_and_the_pause():
    job = Training()
    job.step(1)
    job.step(2)
    before = record(job.job)
    job.core.accounts.take_unsaved(job.now, all_jobs=True)
    job.step(90, STEPS_INTERVAL)
    assert job.core.accounts.is_due(job.now)
    stored = job.core.accounts.take_unsaved(job.now)
    assert [*stored] == [OPEN + "job"]
    stopped_at, job.now = job.now, job.now + 30.0

    restarted(job).core.restore(job.now, [(before, [])])
    job.core.accounts.restore(stored, {"job"})
    job.hello()
    job.send(WorkerExited(0, "job", 0, "job/1", "g0r1", -9, False, False, False, "", "/log", [], 0))
    job.restart()
    job.now = stopped_at + 34.0
    job.first_step(step=55, state_source="disk")
    assert dict(outcome(job.job.incidents.incidents[0])) == {
        "state": "step 55 from the disk, at least 35 steps repeated",
        "pause": "about 34 s from the last step that the coordinator knew of to the next one",
    }
    assert job.core.accounts._open_accounts["job"].sheet.to_repeat > 0


def test_a_restart_without_a_fault_is_an_incident_too():
    job = Training(min_nodes=1, max_nodes=2, policy="any-failed")
    job.step(1)
    job.hello("n1")
    job.core.tick(job.now)
    assert job.status.state == "RESTARTING"
    job.all_stopped()
    (incident,) = job.job.incidents.incidents
    assert describe(incident.failures[0]) == job.status.restarted_because
    assert job.status.restarted_because.startswith("another node is available")
    assert sum(job.core.cluster.counts.faults.values()) == 0


def test_a_late_report_of_the_training_before_does_not_hide_the_steps_of_the_next():
    job = Training()
    job.tell(TrainingReport("/fold-2"))
    job.step(1_000)
    job.step(3)
    assert job.status.step == 3


def test_a_job_that_makes_no_step_after_its_restore_stands_still():
    job = Training()
    job.step(40)
    job.exit(1, -9)
    job.restart()
    job.tell(TrainingReport("/ckpt"))
    job.send(Timeline("job", "job/0", "g1r0", -1, 0, Stamps(state_source="memory", step=39), plain_loop=True))
    job.now += STILL_AFTER + 1
    assert (job.status.step, job.status.still_for) == (39, STILL_AFTER + 1)


def test_the_snapshots_of_a_lost_host_are_not_shown_until_the_ranks_have_found_them():
    job = Training()
    job.step(40)
    job.core.from_lighthouse(job.now, lost_node("n0", 0, 1))
    job.hello()
    job.restart()
    assert job.status.protection.kept == {}
    job.send(Timeline("job", "job/0", "g1r0", -1, 0, Stamps(state_source="other host", step=38), plain_loop=True))
    assert job.status.protection.kept["memory"].step == 38
