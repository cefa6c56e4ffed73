"""Which hosts a job waits for, and for how long, when a scheduler starts ``seamark run`` on each of them."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from msgspec import Struct

from seamark._base.job_settings import MASTER_SIGTERM
from seamark._base.shortening import listed
from seamark._protocol.messages import JobSpec
from seamarkd.config.rendezvous import Rendezvous, node_name

LONGEST_NAME = 200
"""The length of a node's name that a message allows."""


class ExpectedHosts(Struct):
    """The rules of the rendezvous in a coordinator that serves a single job. ``master`` is the name of its own node."""

    rendezvous: Rendezvous
    master: str
    enough_since: float | None = None

    @property
    def any_master(self) -> str:
        """A name that also fits the earlier masters. Nodes without numbers are named after their hosts."""
        return self.master if self.rendezvous.node_rank is not None else self.rendezvous.master[:LONGEST_NAME]

    def in_order(self, free: Mapping[str, int]) -> dict[str, int]:
        """Sorts the nodes so that the master gets rank 0, and the others follow by ``--node-rank``."""
        return {name: free[name] for name in sorted(free, key=lambda name: (name != self.master, len(name), name))}

    def waits_for(self, now: float, spec: JobSpec, nodes: Collection[str], *, has_run: bool) -> str:
        """Returns the job's status line while it waits, or an empty string if it can start on these nodes."""
        if len(nodes) < spec.min_nodes:
            self.enough_since = None
            return f"waiting up to {self._timeout(has_run):g} s for hosts: {self._who(spec, nodes)}"
        self.enough_since = now if self.enough_since is None else self.enough_since
        last_call = self.rendezvous.last_call_timeout
        if has_run or len(nodes) >= spec.max_nodes or now >= self.enough_since + last_call:
            return ""
        return f"waiting up to {last_call:g} s for more hosts: {self._who(spec, nodes)}"

    def gives_up(self, waited: float, spec: JobSpec, nodes: Collection[str], *, has_run: bool) -> str:
        """Returns the job's result if it has waited too long, and otherwise an empty string."""
        if len(nodes) >= spec.min_nodes or waited < self._timeout(has_run):
            return ""
        return (
            f"too few hosts have joined within {self._timeout(has_run):g} s: {self._who(spec, nodes)}. "
            "Read the output of the other hosts, or allow more time with --rdzv-conf join_timeout=SECONDS"
        )

    def outlive_master(self, spec: JobSpec) -> bool:
        """Returns whether the other hosts wait for a new master after this one was preempted."""
        chosen = MASTER_SIGTERM.read_or_default(spec.env)
        return self.rendezvous.in_pod if chosen is None else chosen == "leave"

    def _timeout(self, has_run: bool) -> float:
        return self.rendezvous.rejoin_timeout if has_run else self.rendezvous.join_timeout

    def _who(self, spec: JobSpec, nodes: Collection[str]) -> str:
        count = f"{len(nodes)} of {spec.max_nodes} ready"
        if self.rendezvous.node_rank is None:
            return f"{count} ({listed(nodes) or 'none'})"
        return f"{count}, missing {listed(name for name in map(node_name, range(spec.max_nodes)) if name not in nodes)}"
