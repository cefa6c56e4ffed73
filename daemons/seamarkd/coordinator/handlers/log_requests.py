"""Forwards requests for a job's logs to the agents on its nodes, and relays their answers.

An agent reads only the log directory of the job. The coordinator asks an agent only about jobs of its own user, and
limits how much is read in a second, so that logs delay no other message.
"""

from __future__ import annotations

from msgspec import Struct, field
from msgspec.structs import replace

from seamark._base.shortening import listed
from seamark._protocol.messages import ListLogs, LogList, LogPiece, RankLog, ReadLog, Refused
from seamarkd.common.effects import Send
from seamarkd.coordinator.handlers.node_history import SILENT, NodeHistory
from seamarkd.coordinator.model.cluster import Cluster
from seamarkd.coordinator.model.effects import Effect
from seamarkd.coordinator.model.jobs.job import Job

BYTES_PER_SECOND = 16 << 20
"""The rate limit for forwarding logs, shared by all logs."""
BURST = 1 << 20
PATIENCE = 0.9
"""Seconds after which a retried request is answered without the silent nodes. Clients retry after one second."""
OPEN = 1_000
"""Maximum number of pending requests. The oldest are dropped first, and their clients retry."""


class Listing(Struct):
    """A pending request to list the logs on all nodes of a job."""

    route: bytes
    request: int
    job: str
    asked_at: float
    waiting: set[str]
    """Nodes that have not answered yet."""
    missing: dict[str, str]
    files: dict[str, RankLog] = field(default_factory=dict)
    """The log files, keyed by file identity because several nodes may share a directory."""


class Reading(Struct):
    """A pending request for a chunk of a log."""

    route: bytes
    request: int
    node: str


class LogRequests:
    """Forwards log requests to agents and tracks them until they are answered."""

    def __init__(self, cluster: Cluster, history: NodeHistory) -> None:
        self._cluster = cluster
        self._history = history
        self._open: dict[int, Listing | Reading] = {}
        """Pending requests, keyed by the request number sent to the agents."""
        self._room = float(BURST)
        self._filled_at = 0.0

    def list_logs(self, now: float, route: bytes, job: Job, question: ListLogs) -> list[Effect]:
        """Asks all nodes of a job which logs they have."""
        for number, known in self._open.items():
            if isinstance(known, Listing) and (known.route, known.request) == (route, question.request):
                return self._listed(number, known) if now - known.asked_at >= PATIENCE else []
        ranks: dict[str, list[int]] = {}
        for slot in job.slots:
            ranks.setdefault(slot.node, []).append(slot.rank)
        nodes = list(ranks) if question.newest else _nodes(job)
        away = {node: why for node in nodes if (why := self._away(now, job, node))}
        asked = [node for node in nodes if node not in away]
        listing = Listing(route, question.request, question.job, now, set(asked), away)
        number = self._add(listing)
        if not asked:
            return self._listed(number, listing)
        return [
            effect
            for node in asked
            for effect in self._cluster.to_node(node, replace(question, request=number, ranks=ranks.get(node, [])))
        ]

    def read_log(self, now: float, route: bytes, job: Job, question: ReadLog) -> list[Effect]:
        """Asks the node of a rank for a piece of its log."""
        nodes = _nodes(job)
        node = question.place or next((slot.node for slot in job.slots if slot.rank == question.rank), "")
        if node not in nodes:
            what = f"ran nothing on node {node}" if node else f"has no rank {question.rank}"
            why = f"job {question.job} {what}; its nodes are: {listed(nodes) or 'none'}"
            return [Send(route, Refused(question.request, "UNKNOWN_MEMBER", why))]
        if why := self._away(now, job, node):
            return [Send(route, Refused(question.request, "UNREACHABLE", f"node {node}: {why}"))]
        if pause := self._pause(now, question.most):
            wait = LogPiece(question.request, question.job, node, question.rank, 0, 0, 0, "", pause=pause)
            return [Send(route, wait)]
        number = self._add(Reading(route, question.request, node))
        return self._cluster.to_node(node, replace(question, request=number, place=""))

    def answered(self, now: float, route: bytes, answer: LogList | LogPiece) -> list[Effect]:
        """Relays an agent's answer to the client. Answers from agents that were not asked are ignored."""
        known, node = self._open.get(answer.request), self._cluster.nodes.get(answer.node)
        if known is None or node is None or node.route != route:
            return []
        if isinstance(known, Reading) and isinstance(answer, LogPiece) and known.node == answer.node:
            del self._open[answer.request]
            if answer.problem:
                return [Send(known.route, Refused(known.request, "BAD_REQUEST", answer.problem))]
            return [Send(known.route, replace(answer, request=known.request))]
        if isinstance(known, Listing) and isinstance(answer, LogList) and answer.node in known.waiting:
            known.waiting.remove(answer.node)
            known.missing |= answer.missing
            for file in answer.files:
                known.files.setdefault(file.identity or f"{file.node} {file.rank} {file.generation}", file)
            return [] if known.waiting else self._listed(answer.request, known)
        return []

    def _add(self, question: Listing | Reading) -> int:
        number = self._cluster.next_request()
        self._open[number] = question
        if len(self._open) > OPEN:
            del self._open[next(iter(self._open))]
        return number

    def _listed(self, number: int, listing: Listing) -> list[Effect]:
        del self._open[number]
        silent = dict.fromkeys(sorted(listing.waiting), "its agent does not answer")
        files = sorted(listing.files.values(), key=lambda file: (file.rank, file.generation, file.written_at))
        answer = LogList(listing.request, listing.job, files, missing=listing.missing | silent)
        return [Send(listing.route, answer)]

    def _away(self, now: float, job: Job, name: str) -> str:
        """Why a node can't be asked; empty if it can."""
        node = self._cluster.nodes.get(name)
        if node is None or not self._cluster.beats(now, name):
            record = self._history.records.get(name)
            return f"{record.state}: {record.reason}" if record and self._history.is_absent(name) else SILENT
        if node.user != job.origin.user:
            return "it runs the jobs of another user"
        return ""

    def _pause(self, now: float, size: int) -> float:
        """Applies the rate limit: returns the seconds to wait for ``size`` bytes, or charges them and returns 0.0."""
        self._room = min(float(BURST), self._room + (now - self._filled_at) * BYTES_PER_SECOND)
        self._filled_at = now
        if self._room < size:
            return (size - self._room) / BYTES_PER_SECOND
        self._room -= size
        return 0.0


def _nodes(job: Job) -> list[str]:
    """The nodes that have or may have logs of a job: those of its slots, and those that it has left."""
    failures = [
        failure for incident in job.incidents.incidents for failure in (*incident.failures, *incident.consequences)
    ]
    left = {failure.node for failure in failures if failure.node} | job.places.former_nodes
    return list(dict.fromkeys([*(slot.node for slot in job.slots), *sorted(left)]))
