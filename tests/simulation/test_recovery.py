"""Whatever is killed, and whenever: every rank ends up in one new iteration, or the job completes.

Each seed is a schedule of its own: ranks die or fail, and beside that any of the daemons, at random moments around it,
also between two effects of one message. A failing seed is run again, with its story, by ``SEAMARK_SEED=<seed>``.
"""

from __future__ import annotations

import random
from functools import partial

import pytest
from worlds.cluster import JOB, Cluster, Host

from seamark._protocol.messages import Complete, Join, StopJob
from seamarkd.common.effects import Effect
from seamarkd.coordinator.model.training.accounting import is_fault
from seamarkd.lighthouse.group import Group
from support.proofs import seeds

SEEDS = seeds(30, 10_000)
WORLD = 4


def started(seed: int) -> Cluster:
    cluster = Cluster(seed)
    cluster.run(1.0)
    cluster.submit()
    cluster.run(4.0)
    assert {worker.iteration for worker in cluster.workers()} == {0}
    return cluster


def some_time(chance: random.Random) -> float:
    """After a moment of interest, in seconds; negative before it."""
    return chance.choice(
        [
            0.0,
            chance.uniform(-0.003, 0.006),
            chance.uniform(-0.05, 0.05),
            chance.uniform(-0.5, 1.5),
            chance.uniform(-2.5, 0.5),
        ]
    )


def disturb(cluster: Cluster, at: float) -> None:
    """Around this time from now, each daemon may die: at once, or between two of its effects."""
    chance = cluster.chance
    for daemon in cluster.daemons():
        if chance.random() < 0.4:
            when = max(0.0, at + some_time(chance))
            if chance.random() < 0.5:
                cluster.at(when, daemon.kill)
            else:
                cluster.at(when, lambda one=daemon: setattr(one, "mortality", 0.1))


def hurt(cluster: Cluster, at: float) -> None:
    """At this time from now, one or two ranks die, or one fails."""
    chance = cluster.chance

    def strike(rank: int, fails: bool) -> None:
        worker = cluster.rank(rank)
        if worker is not None and fails:
            worker.fail()
        elif worker is not None:
            worker.end(-9)

    fails = chance.random() < 0.2
    first, second = chance.randrange(WORLD), chance.randrange(WORLD)
    cluster.at(at, lambda: strike(first, fails))
    if chance.random() < 0.2:
        later = at + chance.choice([0.0, chance.uniform(0.0, 0.01), chance.uniform(0.0, 0.6)])
        cluster.at(later, lambda: strike(second, fails=False))


def settle(cluster: Cluster, seconds: float) -> None:
    cluster.run(seconds)
    for daemon in cluster.daemons():
        daemon.mortality = 0.0
    cluster.run(seconds)


def told(cluster: Cluster, seed: int, what: str) -> str:
    return f"seed {seed}: {what}\n" + "\n".join(cluster.story[-200:])


def check_records(cluster: Cluster, seed: int) -> None:
    """The incidents in the database add up to the restarts: those of all processes, and those in process."""
    record, incidents = cluster.coordinator.records[JOB], cluster.coordinator.incidents
    ended = [incident.ended_generation for incident in incidents if incident.ended_generation >= 0]
    assert sorted(set(ended)) == [*range(record.generation)], told(cluster, seed, f"incidents have ended {ended}")
    assert record.incident_dates.keys() == {incident.number for incident in incidents}, told(cluster, seed, "no date")
    # A rank that is lost before the first iteration restarts nothing.
    in_process = [one for one in incidents if one.next_iteration > 0 or (one.closed and one.ended_generation < 0)]
    if record.generation == 0:
        assert len(in_process) == record.restarts, told(cluster, seed, f"{len(in_process)} incidents")


@pytest.mark.proof
def test_each_restart_of_all_processes_is_an_incident_whichever_daemon_is_away() -> None:
    for seed in SEEDS:
        cluster = Cluster(seed)
        cluster.run(1.0)
        cluster.submit(policy="min-healthy")
        cluster.run(4.0)
        for kills in range(1, 4):
            cluster.at(3.0, lambda cluster=cluster: cluster.rank(cluster.chance.randrange(WORLD)).end(-9))
            disturb(cluster, 3.0)
            settle(cluster, 15.0)
            check_records(cluster, seed)
            causes = [(one.failures[0].cause.kind, one.ended_generation) for one in cluster.coordinator.incidents]
            # The loss of a daemon may also cost a restart in process, which a rank reports as an exception.
            others = [cause for cause in causes if cause != ("exception", -1)]
            assert others == [("signal", ended) for ended in range(kills)], told(cluster, seed, str(causes))


@pytest.mark.proof
def test_ranks_and_daemons_are_killed_and_all_go_on_together() -> None:
    for seed in SEEDS:
        cluster = started(seed)
        times = [0.1]
        for _ in range(cluster.chance.randrange(3)):
            times.append(times[-1] + cluster.chance.choice([0.01, 0.1, 0.5, 2.0, 4.0]))
        for at in times:
            hurt(cluster, at)
            disturb(cluster, at)
        settle(cluster, 15.0)
        living = [worker for worker in cluster.workers() if worker.alive]
        where = sorted((worker.member, worker.iteration, worker.inside) for worker in living)
        assert not cluster.violations, told(cluster, seed, str(cluster.violations))
        assert len(living) == WORLD, told(cluster, seed, str(where))
        assert len({worker.iteration for worker in living}) == 1, told(cluster, seed, str(where))
        assert all(worker.inside for worker in living), told(cluster, seed, str(where))
        lost = [event.failure.incarnation for event in cluster.published if event.failure.kind == "lost"]
        ended = {worker.incarnation for worker in cluster.workers() if not worker.alive}
        assert set(lost) <= ended, told(cluster, seed, f"living processes were called lost: {set(lost) - ended}")
        counted = cluster.coordinator.records[JOB].process_restarts
        assert counted == len(ended), told(cluster, seed, f"{counted} restarts of processes are counted for {ended}")
        check_records(cluster, seed)


@pytest.mark.proof
def test_hosts_are_lost_and_come_back_and_the_world_is_whole_again() -> None:
    """Three hosts, a job on two: one after the other is cut off, loses its power, or is drained, for a while."""
    for seed in SEEDS:
        cluster = Cluster(seed, hosts=3)
        cluster.run(1.0)
        cluster.submit(min_nodes=1)
        cluster.run(4.0)
        chance = cluster.chance
        at = 0.1
        for name in chance.sample(sorted(cluster.hosts), chance.randint(1, 3)):
            host = cluster.hosts[name]
            back = at + chance.choice([0.7, 1.5, 4.0, 12.0]) + chance.random()
            begin, end = chance.choice([(host.cut, host.mend), (host.crash, host.boot), (host.drain, host.serve)])
            cluster.at(at, begin)
            cluster.at(back, end)
            if chance.random() < 0.5:
                disturb(cluster, at)
            at = back + chance.choice([0.3, 2.0, 8.0])
        settle(cluster, at + 25.0)
        living = [worker for worker in cluster.workers() if worker.alive]
        where = sorted((worker.member, worker.host.name, worker.iteration, worker.inside) for worker in living)
        assert not cluster.violations, told(cluster, seed, str(cluster.violations))
        assert sorted({worker.member for worker in living}) == sorted(worker.member for worker in living), told(
            cluster, seed, f"a rank runs twice: {where}"
        )
        assert len(living) == WORLD, told(cluster, seed, str(where))
        assert len({worker.iteration for worker in living}) == 1, told(cluster, seed, str(where))
        assert all(worker.inside for worker in living), told(cluster, seed, str(where))
        check_records(cluster, seed)


@pytest.mark.proof
def test_survivors_keep_their_snapshots_while_the_job_waits_for_a_host() -> None:
    """The job needs all of its hosts. One is lost or leaves, and the others register again before it is back."""
    for seed in SEEDS:
        hosts = 2 + seed % 2
        cluster = Cluster(seed, hosts=hosts)
        chance = cluster.chance
        cluster.is_wrapped = False
        cluster.run(1.0)
        cluster.submit(min_nodes=hosts, max_nodes=hosts, env={"SEAMARK_HOST_TIMEOUT": "3"})
        cluster.run(4.0)
        gone, *survivors = chance.sample(list(cluster.hosts.values()), hosts)
        begin, end = chance.choice([(gone.crash, gone.boot), (gone.drain, gone.serve)])
        begin()
        cluster.run(15.0)
        assert cluster.coordinator.records[JOB].state == "PENDING", told(cluster, seed, "the job does not wait")
        for host in survivors:
            again = chance.choice([host.introduce, partial(host.delay_beats, 1.5), host.kill, cluster.coordinator.kill])
            cluster.at(chance.uniform(0.0, 5.0), again)
        cluster.at(chance.uniform(1.0, 10.0), end)
        cluster.run(30.0)
        living = sorted(worker.member for worker in cluster.workers() if worker.alive)
        assert not cluster.violations, told(cluster, seed, str(cluster.violations))
        assert living == [f"{JOB}/{rank}" for rank in range(2 * hosts)], told(cluster, seed, str(living))
        assert cluster.coordinator.records[JOB].generation == 1, told(cluster, seed, "the job has restarted twice")


@pytest.mark.proof
def test_a_job_goes_on_while_the_host_that_has_left_it_still_writes() -> None:
    """Three hosts, a job on two. The third one is there at once, or later."""
    for seed in SEEDS:
        cluster = Cluster(seed, hosts=3)
        chance = cluster.chance
        cluster.is_wrapped = False
        cluster.write_time = 1000.0
        cluster.run(1.0)
        cluster.submit()
        cluster.run(4.0)
        used = cluster.coordinator.last_hosts
        leaving = cluster.hosts[chance.choice(sorted(used))]
        (third,) = (host for name, host in cluster.hosts.items() if name not in used)
        if chance.random() < 0.5:
            third.crash()
            cluster.at(chance.uniform(12.0, 30.0), third.boot)
        cluster.at(11.0, leaving.drain)
        if chance.random() < 0.5:
            cluster.at(11.0 + chance.uniform(0.0, 3.0), chance.choice([leaving.kill, cluster.coordinator.kill]))
        cluster.run(60.0)
        living = [worker for worker in cluster.workers() if worker.alive]
        assert not cluster.violations, told(cluster, seed, str(cluster.violations))
        assert len(living) == WORLD, told(cluster, seed, "the job waits for storage")
        assert not leaving.core.node.jobs, told(cluster, seed, "the write goes on beside the job")


@pytest.mark.proof
def test_ranks_move_to_warm_spares_and_no_keeper_is_left_behind() -> None:
    """Four hosts, a job on two, and keepers that import for seconds. Any host may be hit, also the warm one."""
    for seed in seeds(10, 2_000):
        cluster = Cluster(seed, hosts=4)
        chance = cluster.chance
        cluster.run(1.0)
        cluster.submit(preload=["torch"])
        cluster.run(chance.choice([4.0, 17.0, 22.0]))
        cluster.import_time, cluster.bad_keepers = 3.0, chance.choice([0.0, 0.0, 0.3])
        at = 0.1
        for name in chance.sample(sorted(cluster.hosts), 2):
            host = cluster.hosts[name]
            back = at + chance.choice([0.7, 4.0, 12.0]) + chance.random()
            begin, end = chance.choice([(host.crash, host.boot), (host.drain, host.serve), (host.drain, host.serve)])
            cluster.at(at, begin)
            cluster.at(back, end)
            if chance.random() < 0.5:
                disturb(cluster, at)
            at = back + chance.choice([0.3, 2.0])
        settle(cluster, at + 25.0)
        living = [worker for worker in cluster.workers() if worker.alive]
        assert not cluster.violations, told(cluster, seed, str(cluster.violations))
        assert len({worker.member for worker in living if worker.inside}) == len(living) == WORLD, told(
            cluster, seed, ""
        )
        warm = {name for name, host in cluster.hosts.items() if host.core.spares.is_warm(JOB)}
        assert len(warm) <= 1, told(cluster, seed, str(warm))
        coordinator = cluster.coordinator
        coordinator.receive(b"operator", StopJob(9, JOB, "enough"))
        cluster.run(15.0)
        left = [name for name, host in cluster.hosts.items() if host.core.node.jobs]
        assert not left, told(cluster, seed, f"the job is still on {left}")


@pytest.mark.proof
def test_power_is_lost_and_the_job_goes_on() -> None:
    """Of the head, of all hosts or of another one, once or twice, also while the job starts."""
    for seed in SEEDS:
        cluster = Cluster(seed)
        chance = cluster.chance
        cluster.run(1.0)
        cluster.submit()
        at = chance.choice([chance.uniform(0.0, 1.0), 4.0, 4.0])
        first, second = cluster.hosts.values()
        for _ in range(chance.choice([1, 1, 2])):
            cluster.run(at)
            hosts, head = chance.choice([([first], True), ([first, second], True), ([second], False)])
            if chance.random() < 0.3:
                hurt(cluster, 0.0)
                cluster.run(chance.uniform(0.0, 0.5))
            boot = cluster.cut_power(hosts, head=head)
            cluster.run(chance.choice([0.2, 1.0, 5.0, 20.0]))
            boot()
            at = chance.choice([chance.uniform(0.0, 3.0), 15.0])
        cluster.run(35.0)
        living = [worker for worker in cluster.workers() if worker.alive]
        where = sorted((worker.member, worker.host.name, worker.iteration, worker.inside) for worker in living)
        assert not cluster.violations, told(cluster, seed, str(cluster.violations))
        assert [member for member, *_ in where] == [f"{JOB}/{rank}" for rank in range(WORLD)], told(
            cluster, seed, str(where)
        )
        assert len({worker.iteration for worker in living}) == 1, told(cluster, seed, str(where))
        assert all(worker.inside for worker in living), told(cluster, seed, str(where))
        assert all(cluster.has_store(worker) for worker in living), told(cluster, seed, "their store is not there")
        check_records(cluster, seed)


@pytest.mark.proof
def test_a_host_loses_its_power_for_good_while_the_daemons_are_away() -> None:
    """No daemon has seen it go; the others go on without it."""
    for seed in SEEDS:
        cluster = Cluster(seed)
        cluster.run(1.0)
        cluster.submit(min_nodes=1)
        cluster.run(4.0)
        chance = cluster.chance
        staying, gone = chance.sample(sorted(cluster.hosts), 2)
        cluster.at(0.5 + some_time(chance) / 10.0, cluster.hosts[gone].crash)
        if chance.random() < 0.3:
            cluster.run(0.5)
            cluster.at(1.0, cluster.cut_power([cluster.hosts[staying]], head=True))
        else:
            cluster.at(0.5, cluster.coordinator.kill)
            cluster.at(0.5 + some_time(chance) / 10.0, cluster.lighthouse.kill)
        cluster.run(35.0)
        living = [worker for worker in cluster.workers() if worker.alive]
        where = sorted((worker.member, worker.host.name, worker.iteration, worker.inside) for worker in living)
        assert not cluster.violations, told(cluster, seed, str(cluster.violations))
        assert [host for _, host, *_ in where] == [staying, staying], told(cluster, seed, str(where))
        assert len({worker.iteration for worker in living}) == 1, told(cluster, seed, str(where))
        assert all(len(worker.last.members) == len(living) for worker in living if worker.last), told(
            cluster, seed, "they wait for a rank that is gone"
        )
        assert all(worker.inside for worker in living), told(cluster, seed, str(where))
        assert all(cluster.has_store(worker) for worker in living), told(cluster, seed, "their store is not there")


def with_a_spare(seed: int) -> tuple[Cluster, Host]:
    """A job on two of three hosts, which may or may not go on with one, and the host that has its TCPStore."""
    cluster = Cluster(seed, hosts=3)
    cluster.run(1.0)
    cluster.submit(min_nodes=cluster.chance.choice([1, 2]))
    cluster.run(2.0)
    cluster.import_time = cluster.chance.choice([0.0, 1.0, 4.0])
    return cluster, cluster.hosts[cluster.coordinator.records[JOB].store_node]


def give_ranks_to(cluster: Cluster, host: Host) -> None:
    """Drains another host for a while, unless this one has ranks."""
    used = sorted({slot.node for slot in cluster.coordinator.records[JOB].slots})
    if host.name not in used:
        other = cluster.hosts[cluster.chance.choice(used)]
        other.drain()
        cluster.run(3.0 + cluster.import_time)
        other.serve()
        cluster.run(1.0)


def lose_the_head(cluster: Cluster, seed: int, head: Host, daemons_back: float, host_back: float | None) -> None:
    """Cuts the head's power. The ranks of the other host keep their processes, and the head gets one more fault."""
    survivors = [worker for worker in cluster.workers() if worker.alive and worker.host is not head]
    before = [incident for incident in cluster.coordinator.incidents if is_fault(incident)]
    cluster.cut_power([head], head=True)
    cluster.at(daemons_back, cluster.lighthouse.boot)
    cluster.at(daemons_back + cluster.chance.uniform(0.0, 1.0), cluster.coordinator.boot)
    if host_back is not None:
        cluster.at(host_back, head.boot)
    for worker in survivors:
        if cluster.chance.random() < cluster.broken_pipes:
            cluster.at(daemons_back * cluster.chance.random(), lambda peer=worker: peer.fail(communication=True))
    cluster.run(max(daemons_back + 6.0, host_back or 0.0) + 3.0 + cluster.import_time)
    living = [worker for worker in cluster.workers() if worker.alive]
    assert not cluster.violations, told(cluster, seed, str(cluster.violations))
    assert len(living) == WORLD, told(cluster, seed, f"{len(living)} ranks live")
    assert all(worker.alive for worker in survivors), told(cluster, seed, "healthy ranks were ended")
    assert len({worker.iteration for worker in living}) == 1, told(cluster, seed, "they are in different iterations")
    assert all(worker.inside and cluster.has_store(worker) for worker in living), told(cluster, seed, "they wait")
    causes = [incident.failures[0] for incident in cluster.coordinator.incidents if is_fault(incident)][len(before) :]
    assert [(cause.cause.kind, cause.node) for cause in causes] == [("node", head.name)], told(
        cluster, seed, str(causes)
    )


@pytest.mark.proof
def test_each_reboot_of_the_head_is_one_fault_of_its_host_and_the_other_ranks_live_on() -> None:
    for seed in SEEDS:
        cluster, head = with_a_spare(seed)
        for _ in range(2):
            give_ranks_to(cluster, head)
            off = cluster.chance.choice([0.2, 1.0, 3.0])
            lose_the_head(cluster, seed, head, off, off + cluster.chance.choice([0.0, 0.5, 2.0, 7.0]))


@pytest.mark.proof
def test_each_drain_of_the_stores_host_is_one_restart_and_no_fault_although_messages_are_late() -> None:
    for seed in seeds(30, 1_000):
        cluster, head = with_a_spare(seed)
        cluster.lag = 0.3
        # After a reboot, the store may be on a node that is new to the job.
        cluster.at(1.0, cluster.cut_power([head], head=True))
        cluster.run(12.0)
        for _ in range(2):
            host = cluster.hosts[cluster.coordinator.records[JOB].store_node]
            give_ranks_to(cluster, host)
            before = len(cluster.coordinator.incidents)
            host.drain()
            cluster.run(4.0 + cluster.import_time)
            host.serve()
            cluster.run(1.0)
            incidents = cluster.coordinator.incidents[before:]
            assert [is_fault(incident) for incident in incidents] == [False], told(cluster, seed, str(incidents))
            inside = [worker for worker in cluster.workers() if worker.inside and cluster.has_store(worker)]
            assert len(inside) == WORLD, told(cluster, seed, "they wait")
        assert not cluster.violations, told(cluster, seed, str(cluster.violations))


@pytest.mark.proof
def test_each_loss_of_a_leader_with_ranks_is_found_within_seconds_and_is_one_fault_of_its_host() -> None:
    for seed in SEEDS:
        cluster, head = with_a_spare(seed)
        for _ in range(2):
            give_ranks_to(cluster, head)
            lose_the_head(cluster, seed, head, 2.0, None)
            head.boot()
            cluster.run(1.0)


@pytest.mark.proof
def test_a_job_completes_whatever_is_killed_while_it_does() -> None:
    for seed in SEEDS:
        cluster = started(seed)
        chance = cluster.chance

        def complete(cluster: Cluster = cluster) -> None:
            cluster.completing = True
            for worker in cluster.workers():
                cluster.at(cluster.chance.uniform(0.0, 0.05), worker.complete)

        cluster.at(3.0, complete)
        disturb(cluster, 3.0)
        if chance.random() < 0.5:
            hurt(cluster, 3.0 + chance.uniform(-0.05, 0.05))
        settle(cluster, 20.0)
        assert not cluster.violations, told(cluster, seed, str(cluster.violations))
        record = cluster.coordinator.records[JOB]
        assert record.state == "SUCCEEDED", told(cluster, seed, f"{record.state} {record.result}")


@pytest.mark.proof
def test_a_job_completes_although_power_is_lost_at_its_end() -> None:
    for seed in SEEDS:
        cluster = started(seed)
        chance = cluster.chance
        cluster.run(3.0)
        cluster.completing = True
        for worker in cluster.workers():
            cluster.at(chance.uniform(0.0, 0.05), worker.complete)
        cluster.run(chance.choice([chance.uniform(0.0, 0.1), chance.uniform(0.0, 0.5), chance.uniform(0.0, 3.0)]))
        first, second = cluster.hosts.values()
        hosts, head = chance.choice([([first], True), ([first, second], True), ([second], False)])
        boot = cluster.cut_power(hosts, head=head)
        cluster.run(chance.choice([0.2, 1.0, 5.0, 20.0]))
        boot()
        cluster.run(35.0)
        assert not cluster.violations, told(cluster, seed, str(cluster.violations))
        record = cluster.coordinator.records[JOB]
        assert record.state == "SUCCEEDED", told(cluster, seed, f"{record.state} {record.result}")


RARE = {
    "a loss is not published": (test_each_restart_of_all_processes_is_an_incident_whichever_daemon_is_away, 204),
    "a quorum is not published": (test_each_restart_of_all_processes_is_an_incident_whichever_daemon_is_away, 658),
    "the store moves before the roster": (test_hosts_are_lost_and_come_back_and_the_world_is_whole_again, 8605),
    "the last quorum is cut off": (test_hosts_are_lost_and_come_back_and_the_world_is_whole_again, 3854),
    "the count of restarts is lost": (test_power_is_lost_and_the_job_goes_on, 1819),
}


@pytest.mark.parametrize("case", RARE)
def test_a_rare_order_of_events_is_handled(monkeypatch: pytest.MonkeyPatch, case: str) -> None:
    proof, seed = RARE[case]
    monkeypatch.setattr("test_recovery.SEEDS", [seed])
    proof()


def test_the_model_finds_a_defect(monkeypatch: pytest.MonkeyPatch) -> None:
    """A lighthouse that takes every incarnation it does not expect for a stale one, as it once did."""
    refusal = Group._refusal

    def as_it_was(group: Group, route: bytes, request: Join | Complete) -> list[Effect] | None:
        state = group.membership.members.get(request.member)
        if state is not None and state.incarnation not in ("", request.incarnation):
            group.membership.dead.add(request.incarnation)
        return refusal(group, route, request)

    monkeypatch.setattr(Group, "_refusal", as_it_was)
    monkeypatch.setattr("test_recovery.SEEDS", range(1_000))
    with pytest.raises(AssertionError, match="was refused"):
        test_ranks_and_daemons_are_killed_and_all_go_on_together()
