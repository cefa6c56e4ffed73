"""What a job costs the coordinator and the lighthouse grows no faster than its ranks. Lines and bytes are counted."""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from types import FrameType
from typing import Any

import pytest
from msgspec.structs import replace

from harness.simulated_hosts import SimulatedHosts
from seamark._protocol.messages import (
    IN_MEMORY,
    Acknowledged,
    Policy,
    RankReport,
    Roster,
    Stamps,
    Timeline,
    TrainingReport,
    WorkerExited,
)
from seamarkd.agent.actions.start_workers import environment
from seamarkd.common.effects import Send
from seamarkd.config.slots import AgentGpus
from seamarkd.coordinator.handlers.adoption import PATIENCE, SETTLE_TIME, OpenJob, adopted, decide
from seamarkd.coordinator.model.effects import Effect, Persist
from seamarkd.coordinator.model.failures.incidents import MOST_FAILURES
from seamarkd.coordinator.model.jobs.slot_index import WHOLE_ROSTERS

SMALL, LARGE = 256, 1024
NOW = 200.0


def counted(hosts: SimulatedHosts, action: Callable[[], None]) -> Counter[str]:
    """The lines that each file of the daemons runs during an action, and the bytes that they send and store."""
    counts: Counter[str] = Counter()

    def trace(frame: FrameType, event: str, argument: Any) -> Any:
        if "seamarkd" not in frame.f_code.co_filename:
            return None
        counts[frame.f_code.co_filename] += 1
        return trace

    hosts.take_costs()
    before = sys.gettrace()
    sys.settrace(trace)
    try:
        action()
    finally:
        sys.settrace(before)
    for daemon, cost in hosts.take_costs().items():
        counts[f"sent by the {daemon}"] = cost.sent
        counts[f"stored by the {daemon}"] = cost.stored
    return counts


def life(ranks: int, policy: Policy, restart: str) -> dict[tuple[str, str], int]:
    hosts = SimulatedHosts(ranks, policy, wrapped=restart == "in process")
    restarts = {
        "kill": hosts.restart,
        "all crash": lambda: hosts.restart(peers_crash=True),
        "in process": hosts.restart_in_process,
    }
    phases = {"start": hosts.start, "steps": hosts.train, "restart": restarts[restart], "end": hosts.finish}
    counts = {phase: counted(hosts, action) for phase, action in phases.items()}
    (incident,) = hosts.job.incidents.incidents
    assert (len(incident.stamps), hosts.job.state) == (ranks, "SUCCEEDED")
    return {(phase, what): count for phase in phases for what, count in counts[phase].items()}


@pytest.mark.parametrize(
    ("policy", "restart"),
    [("replace", "kill"), ("any-failed", "all crash"), ("min-healthy", "all crash"), ("replace", "in process")],
)
def test_costs_grow_in_proportion_to_the_ranks(policy: Policy, restart: str) -> None:
    small, large = life(SMALL, policy, restart), life(LARGE, policy, restart)
    growth = {key: count / max(1, small.get(key, 0)) for key, count in large.items() if count > 10 * LARGE}
    if restart == "in process":
        # Each rank's own rank assignment needs all members of a quorum.
        del growth["start", "sent by the lighthouse"]
        del growth["restart", "sent by the lighthouse"]
    assert {key: factor for key, factor in growth.items() if factor > 1.3 * LARGE / SMALL} == {}


def started(ranks: int) -> SimulatedHosts:
    hosts = SimulatedHosts(ranks)
    hosts.start()
    return hosts


def rosters(hosts: SimulatedHosts) -> dict[str, Roster]:
    effects = hosts.coordinator.cluster.update_nodes(NOW, hosts.job)
    sends = [effect for effect in effects if isinstance(effect, Send)]
    return {send.to.decode(): send.message for send in sends if isinstance(send.message, Roster)}


def saves(effects: list[Effect]) -> list[Persist]:
    return [effect for effect in effects if isinstance(effect, Persist)]


def test_a_part_of_the_roster_gives_a_rank_the_same_variables_as_the_whole() -> None:
    told = rosters(started(80))
    whole, part = told["node-0000"], told["node-0001"]
    assert sum(roster.is_whole for roster in told.values()) == WHOLE_ROSTERS
    assert (len(whole.slots), len(part.slots), list(part.gpus)) == (80, 8, ["node-0001"])
    arguments = (part.slots[3], "i", "a", Path("d"), AgentGpus())
    assert environment(part, *arguments) == environment(whole, *arguments)


def told_back(hosts: SimulatedHosts) -> dict[str, Roster]:
    return {
        node: replace(roster, present=[slot.member for slot in roster.slots if slot.node == node])
        for node, roster in reversed(rosters(hosts).items())
    }


def test_a_restored_coordinator_adopts_a_job_whose_nodes_have_parts_of_the_roster() -> None:
    hosts = started(80)
    told = told_back(hosts)
    del told["node-0000"]
    job = OpenJob(0.0, rosters=told)
    assert decide(job, told.keys(), PATIENCE).kind == "adopt"
    assert (adopted(job, NOW).slots, adopted(job, NOW).gpus) == (hosts.job.slots, hosts.job.places.gpus)


def test_a_restored_coordinator_adopts_no_job_of_which_it_knows_only_parts() -> None:
    told = {node: roster for node, roster in told_back(started(80)).items() if not roster.is_whole}
    job = OpenJob(0.0, rosters=told)
    assert [decide(job, told.keys(), waited).kind for waited in (SETTLE_TIME, PATIENCE)] == ["wait", "leave"]


def test_the_next_tick_stores_timelines_and_no_later_one_changes_what_is_being_stored() -> None:
    hosts = started(80)
    hosts.restart()
    incidents, core = hosts.job.incidents, hosts.coordinator
    incidents.incidents[-1] = replace(incidents.incidents[-1], stamps={})

    def report(member: str) -> list[Effect]:
        incarnation = hosts.job.processes[member].incarnation
        stamps = Stamps(state_source=IN_MEMORY, step=5)
        return core.handle(NOW, b"node-0000", Timeline("job", member, incarnation, -1, 0, stamps, plain_loop=True))

    assert saves(report("job/0")) == []
    (save,) = saves(core.tick(NOW))
    assert saves(core.tick(NOW)) == []
    report("job/1")
    assert list(save.incidents[0].stamps) == ["job/0"]


def test_a_rank_that_has_finished_is_acknowledged_only_after_it_is_stored() -> None:
    hosts = started(80)
    incarnation = hosts.job.processes["job/0"].incarnation
    report = WorkerExited(7, "job", 0, "job/0", incarnation, 0, False, True, False, "", "log", [], 0)
    early = [effect for _ in range(2) for effect in hosts.coordinator.handle(NOW, b"node-0000", report)]
    assert [effect for effect in early if isinstance(effect, Send | Persist)] == []
    *_, save, answer = hosts.coordinator.tick(NOW)
    assert (saves([save])[0].record.finished, answer) == (["job/0"], Send(b"node-0000", Acknowledged(7)))
    assert hosts.coordinator.handle(NOW, b"node-0000", report) == [answer]


def test_ranks_that_all_crash_are_one_incident_with_the_killed_rank_as_its_cause() -> None:
    hosts = started(1_200)
    hosts.restart(peers_crash=True)
    (incident,) = hosts.job.incidents.incidents
    assert (incident.failures[0].rank, len(incident.failures)) == (0, MOST_FAILURES)


def test_an_emergency_checkpoint_that_each_host_reports_is_stored_once() -> None:
    hosts = started(80)
    training = TrainingReport(training="/run", saves=5, finished=5)
    reports = [RankReport("job", slot.member, "i", training) for slot in hosts.job.slots[::8]]
    assert sum(len(saves(hosts.coordinator.handle(NOW, b"node", report))) for report in reports) == 1
