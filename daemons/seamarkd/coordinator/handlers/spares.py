"""Keeps free nodes warm for running jobs, and lets the ranks of a draining node move when their next node is warm.

Nothing of this is stored. Each agent tells what it has when it introduces itself, and gives up what is not wanted.
``model/nodes/spares.py`` has the rules.
"""

from __future__ import annotations

import logging
from collections import Counter

from seamark._protocol.codec import UnsendableError, encode
from seamark._protocol.messages import IS_RUNNING, JobImports, KeepWarm, WarmOrder, WarmReport
from seamarkd.common.counts import counted
from seamarkd.common.effects import Send
from seamarkd.coordinator.model.cluster import Cluster
from seamarkd.coordinator.model.effects import Effect
from seamarkd.coordinator.model.jobs.job import Job, slots_by_node
from seamarkd.coordinator.model.nodes.gpus import GpuUses, gpus_for
from seamarkd.coordinator.model.nodes.spares import choose, destinations, is_replaced, must_wait, outlook, wanted

log = logging.getLogger(__name__)

REVIEW_INTERVAL = 15.0
"""Seconds between two searches for a job's warm nodes, and before the first: until then the job's own start needs the
file system more, and a short job needs no spare."""
REVIEWS_PER_TICK = 10
"""Maximum number of jobs whose warm spares are reviewed per tick. Each review scans all nodes."""
RETRY_AFTER = 300.0
"""Seconds until a node on which a job's fork server has failed is tried again."""
ASK_AGAIN = 10.0
"""Seconds after which an unanswered request for a job's imports is sent again."""
MOST_OUTLOOKS = 20
ACTIVE = ("STARTING", "RUNNING", "RESTARTING")


class Spares:
    """Manages the warm spare nodes of all jobs."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._able: dict[str, bytes] = {}
        """By node: the route of the agent that has reported last."""
        self._introduced: set[str] = set()
        """Nodes whose next report shows which orders have reached them."""
        self._staying: dict[str, list[str]] = {}
        """By draining node: the jobs whose ranks wait for the order to move."""

    def introduced(self, node: str) -> None:
        """Notes that a node has registered, so that its next ``WarmReport`` is treated as complete."""
        self._introduced.add(node)

    def reported(self, now: float, route: bytes, report: WarmReport) -> list[Effect]:
        """Handles an agent's report of which jobs are warm on its node, and whose ranks stay while it drains."""
        cluster, name = self._cluster, report.node
        node = cluster.nodes.get(name)
        if node is None or node.route != route:
            return []
        self._able[name] = route
        is_complete = name in self._introduced
        self._introduced.discard(name)
        effects: list[Effect] = []
        for job in cluster.jobs.values():
            state = job.spares.warm.get(name)
            if state and job.spec.name not in report.jobs and (is_complete or state != "ordered"):
                del job.spares.warm[name]
                job.spares.review_at = now
        for job_name, reported in report.jobs.items():
            known = cluster.jobs.get(job_name)
            if known is not None and known.state in ACTIVE and name in slots_by_node(known):
                continue  # the node's next order makes this keeper that of the job
            if reported == "failed":
                log.warning("node %s can't be kept warm: see its agent's log", name, extra={"job": job_name})
                if known is not None:
                    known.spares.warm.pop(name, None)
                    known.spares.failures[name] = now
            elif known is not None and name in known.spares.warm:
                known.spares.warm[name] = reported
            elif known is not None and self._could_use(now, known, name):
                # An earlier coordinator has asked for it, perhaps for an earlier job of this name.
                effects += self._keep_warm(known, name)
                known.spares.review_at = now
            else:
                effects.append(Send(route, WarmOrder(job_name, "give-up")))
        for job_name in self._staying.pop(name, []):
            if not node.draining and job_name in cluster.jobs and cluster.jobs[job_name].state == "RUNNING":
                cluster.jobs[job_name].texts.begin(IS_RUNNING)
                effects += cluster.notify_followers(cluster.jobs[job_name])
        if report.staying:
            self._staying[name] = report.staying
        return [*effects, *(self._move_staying(now) if report.jobs or report.staying else [])]

    def imports_told(self, now: float, job: Job, report: JobImports) -> list[Effect]:
        """Forwards the list of modules that the job's workers import to the warm spares that lack it."""
        lacking, job.spares.lack_imports = _lacking_imports(job), set()
        return [effect for node in sorted(lacking) for effect in self._order(job, node, report.imports)]

    def tick(self, now: float) -> list[Effect]:
        """Releases warm spares that are no longer free, and looks for replacements."""
        cluster = self._cluster
        used = cluster.used_slots() if any(job.spares.warm for job in cluster.jobs.values()) else {}
        effects: list[Effect] = []
        due: list[Job] = []
        for job in cluster.jobs.values():
            for node in [node for node in job.spares.warm if not self._stays_warm(now, job, node, used)]:
                effects += give_up(cluster, job, node)
            if job.state != "RUNNING" or job.spares.review_at < 0:
                job.spares.review_at = now + REVIEW_INTERVAL
            elif now >= job.spares.review_at:
                due.append(job)
            effects += self._ask_for_imports(now, job)
        for job in sorted(due, key=lambda job: job.spares.review_at)[:REVIEWS_PER_TICK]:
            effects += self._review(now, job, [*self._leaving(job), *job.waits.silent_since])
        return [*effects, *self._move_staying(now)]

    def drain_ordered(self, now: float, node: str) -> tuple[list[Effect], str]:
        """Prepares other nodes for the ranks of a node that is about to drain.

        Returns the effects, and a text with a line about each of the node's jobs.
        """
        cluster = self._cluster
        effects: list[Effect] = []
        lines: list[str] = []
        promised: Counter[str] = Counter()
        for job in (cluster.jobs[name] for name in cluster.jobs_on(node)):
            if job.state not in ACTIVE:
                continue
            earlier = [other for other in self._leaving(job) if other != node]
            if job.state == "RUNNING":
                effects += self._review(now, job, [*earlier, node])
            free = {name: count - promised[name] for name, count in cluster.free(now, job).items()}
            found = destinations(job, free, cluster.links, [*earlier, node])
            destination = found[len(earlier)] if len(found) > len(earlier) else ""
            promised[destination] += job.spec.nproc_per_node
            others = len(slots_by_node(job)) - 1 - max(0, len(earlier) - len(found))
            lines.append(outlook(job, node, destination, others))
        left_out = len(lines) - MOST_OUTLOOKS
        more = [f"and {counted(left_out, 'more job')}: see seamark status"] if left_out > 0 else []
        return effects, "\n".join([*lines[:MOST_OUTLOOKS], *more])

    def _is_able(self, node: str) -> bool:
        known = self._cluster.nodes.get(node)
        return known is not None and self._able.get(node) == known.route

    def _could_use(self, now: float, job: Job, node: str) -> bool:
        """Whether the job lacks a warm node and may run on this one. No other node may be sent its environment."""
        if (
            job.state != "RUNNING"
            or len(job.spares.warm) >= wanted(job.spec)
            or node in (job.tcp_store.node, job.tcp_store.next_node)
        ):
            return False
        return node in destinations(job, self._cluster.free(now, job), self._cluster.links, self._leaving(job))

    def _leaving(self, job: Job) -> list[str]:
        nodes = self._cluster.nodes
        return [name for name in slots_by_node(job) if name in nodes and nodes[name].draining]

    def _stays_warm(self, now: float, job: Job, name: str, used: dict[str, int]) -> bool:
        """Whether a node can remain a warm spare.

        This is a cheap check for every tick; ``_review`` does the full one.
        """
        if job.state not in ACTIVE or not self._is_able(name) or not self._cluster.beats(now, name):
            return False
        node = self._cluster.nodes[name]
        has_room = node.slots - used.get(name, 0) >= job.spec.nproc_per_node
        return has_room and not node.draining and not node.unhealthy and name not in self._cluster.quarantined

    def _review(self, now: float, job: Job, leaving: list[str]) -> list[Effect]:
        """Adds or releases warm spares until the job has the number it wants, as far as nodes are free."""
        cluster = self._cluster
        job.spares.review_at = now + REVIEW_INTERVAL
        job.spares.failures = {node: at for node, at in job.spares.failures.items() if now - at < RETRY_AFTER}
        count = wanted(job.spec, len(leaving) if is_replaced(job, len(leaving)) else 0)
        found = destinations(job, cluster.free(now, job), cluster.links, leaving) if count else []
        kept = [node for node in found if node in job.spares.warm][:count]
        effects = [effect for node in sorted(job.spares.warm.keys() - kept) for effect in give_up(cluster, job, node)]
        if len(kept) < count:
            taken = {*kept, *job.spares.failures, job.tcp_store.node, job.tcp_store.next_node}
            cold = [node for node in found if node not in taken and self._is_able(node)]
            warm = Counter(node for other in cluster.jobs.values() for node in other.spares.warm)
            for node in choose(cold, count - len(kept), cluster.used_slots(), warm, cluster.suspects) if cold else ():
                effects += self._keep_warm(job, node)
        return [*effects, *self._ask_for_imports(now, job)]

    def _keep_warm(self, job: Job, node: str) -> list[Effect]:
        job.spares.warm[node] = "ordered"
        job.spares.lack_imports.add(node)
        return self._order(job, node, None)

    def _order(self, job: Job, node: str, imports: str | None) -> list[Effect]:
        cluster = self._cluster
        if node not in cluster.nodes:
            return []
        gpus = gpus_for(cluster, job, node, GpuUses(cluster, [node]))
        order = KeepWarm(job.spec.name, job.spec, job.tcp_store.master_addr, gpus, imports)
        try:
            encode(order)
        except UnsendableError:
            # The job's arguments leave no room for its imports.
            order = KeepWarm(job.spec.name, job.spec, job.tcp_store.master_addr, gpus, imports and "")
        return cluster.to_node(node, order)

    def _ask_for_imports(self, now: float, job: Job) -> list[Effect]:
        job.spares.lack_imports = _lacking_imports(job)
        if not job.spares.lack_imports:
            job.spares.ask_imports_at = now
        if not job.spares.lack_imports or job.state != "RUNNING" or now < job.spares.ask_imports_at:
            return []
        job.spares.ask_imports_at = now + ASK_AGAIN
        # Rank 0 often imports more than the others, and a rank that has just moved may not have begun.
        for slot in sorted(job.slots, key=lambda slot: (slot.placed, -slot.rank)):
            if self._is_able(slot.node) and self._cluster.beats(now, slot.node):
                return self._cluster.to_node(slot.node, WarmOrder(job.spec.name, "tell-imports"))
        return self.imports_told(now, job, JobImports(job.spec.name, ""))

    def _move_staying(self, now: float) -> list[Effect]:
        """Tells draining nodes to end the ranks that have nothing to wait for."""
        cluster = self._cluster
        effects: list[Effect] = []
        self._staying = {node: names for node, names in self._staying.items() if names and self._is_able(node)}
        for name in sorted({name for names in self._staying.values() for name in names}):
            job, nodes = cluster.jobs.get(name), [node for node, names in self._staying.items() if name in names]
            if job is not None and job.state == "RUNNING":
                leaving = self._leaving(job)
                effects += self._review(now, job, leaving)
                if must_wait(job, len(leaving)):
                    effects += self._say_waiting(job, leaving)
                    nodes = [node for node in nodes if node not in leaving]
            for node in nodes:
                self._staying[node] = [other for other in self._staying[node] if other != name]
                effects += cluster.to_node(node, WarmOrder(name, "move"))
        return effects

    def _say_waiting(self, job: Job, leaving: list[str]) -> list[Effect]:
        starting = next(node for node, state in job.spares.warm.items() if state != "ready")
        why = self._cluster.nodes[leaving[0]].draining
        before = job.texts.sentence
        job.texts.say(f"node {leaving[0]} drains: {why}; the job trains until {starting} has imported its modules")
        return self._cluster.notify_followers(job) if job.texts.sentence != before else []


def _lacking_imports(job: Job) -> set[str]:
    return {node for node in job.spares.lack_imports if job.spares.warm.get(node, "ready") != "ready"}


def give_up(cluster: Cluster, job: Job, node: str) -> list[Effect]:
    """Ends the job's fork server on a warm node."""
    del job.spares.warm[node]
    return cluster.to_node(node, WarmOrder(job.spec.name, "give-up"))
