"""Which nodes can't reach each other, and which of them a job leaves. Pure functions.

A *broken link* is a pair of nodes that both reach the coordinator, but not each other.
"""

from __future__ import annotations

import signal
from collections import Counter
from collections.abc import Collection, Sequence

from seamark._base.shortening import listed
from seamark._protocol.messages import Cause

type Link = tuple[str, str]
"""Two nodes, in alphabetical order."""
ALL_PAIRS = 32
"""Maximum number of nodes for which every agent probes every other node."""
MOST_LEAVING = 4
"""Largest set of nodes to drop that is searched for exactly. Larger sets are chosen greedily."""


def link(first: str, other: str) -> Link:
    """The link between two nodes."""
    return (first, other) if first < other else (other, first)


def may_be_a_link(cause: Cause) -> bool:
    """Whether a failure may come from a broken link: a hang, or an error that blames another rank.

    A rank without the wrapper only ends, by its exception or by the watchdog of NCCL (SIGABRT).
    """
    aborted = cause.kind == "signal" and cause.status == signal.SIGABRT
    return cause.communication or aborted or cause.kind in ("hang", "stuck", "exit")


def proven(broken: Collection[Link], reaching: Collection[str], worked: Collection[Link]) -> bool:
    """Whether failed probes mean broken links. A firewall may open the agents' ports for the head alone.

    Args:
        broken: the links with failed probes.
        reaching: the nodes that have reached another one. One of them may be on the head.
        worked: links that worked before. Between two nodes alone, nothing else shows that the ports were open.
    """
    return len(reaching) > 1 or (len(broken) == 1 and set(broken) <= set(worked))


def probes(nodes: Sequence[str], suspect: str = "") -> dict[str, list[str]]:
    """By node: the other nodes that its agent probes. Each link is probed from both ends.

    With many nodes, these are the neighbours at the distances 1, 2, 4, ... in the order of the ranks, as in the
    collectives, and all links of the ``suspect``, where the failure was seen.
    """
    count = len(nodes)
    if count <= ALL_PAIRS:
        return {node: [other for other in nodes if other != node] for node in nodes}
    steps = [1 << power for power in range(count.bit_length()) if 1 << power < count]
    found: dict[str, list[str]] = {}
    for at, node in enumerate(nodes):
        near = [nodes[(at + step) % count] for step in (*steps, *(-step for step in steps))]
        others = nodes if node == suspect else [*near, *([suspect] if suspect in nodes else [])]
        found[node] = [other for other in dict.fromkeys(others) if other != node]
    return found


def leaving(nodes: Sequence[str], links: Collection[Link]) -> set[str]:
    """The smallest set of these nodes without which the others all reach each other.

    If there is a choice, the nodes with the most broken links leave, and then those that come last. ``links`` may
    contain links to other nodes, which count for this choice.
    """
    inner = _between(nodes, links)
    if not inner:
        return set()
    broken = Counter(node for pair in links for node in pair)
    order = {node: (broken[node], at) for at, node in enumerate(nodes)}
    pairs = [(max(pair, key=order.__getitem__), min(pair, key=order.__getitem__)) for pair in inner]
    pairs.sort(key=lambda pair: order[pair[0]], reverse=True)
    for size in range(1, MOST_LEAVING + 1):
        found = _without(pairs, size)
        if found is not None:
            return found
    left: set[str] = set()
    for worse, better in pairs:
        left |= {worse} if better not in left else set()
    return left


def _without(pairs: Sequence[Link], size: int) -> set[str] | None:
    """Returns a vertex cover of ``pairs`` with at most ``size`` nodes, or None. Prefers the first node of a pair."""
    if not pairs:
        return set()
    for node in pairs[0] if size else ():
        rest = _without([pair for pair in pairs if node not in pair], size - 1)
        if rest is not None:
            return {node, *rest}
    return None


def connected(nodes: Sequence[str], links: Collection[Link], staying: Collection[str] = ()) -> list[str]:
    """Returns a subset of ``nodes`` that can reach each other and every node in ``staying``."""
    if not links:
        return list(nodes)
    reach = [node for node in nodes if not any(link(node, other) in links for other in staying)]
    left = leaving(reach, links)
    return [node for node in reach if node not in left]


def far_ends(links: Collection[Link]) -> dict[str, list[str]]:
    """Returns the adjacency lists of ``links``: for each node, the nodes at the other ends."""
    found: dict[str, list[str]] = {}
    for first, other in sorted(links):
        found.setdefault(first, []).append(other)
        found.setdefault(other, []).append(first)
    return found


def unreachable(links: Collection[Link], among: Collection[str] | None = None) -> dict[str, str]:
    """Maps each node with a broken link to the phrase "can't reach ...", naming only peers in ``among`` if given."""
    found = {
        node: [other for other in others if among is None or other in among] for node, others in far_ends(links).items()
    }
    return {node: f"can't reach {listed(others)}" for node, others in found.items() if others}


def explained(nodes: Collection[str], links: Collection[Link]) -> str:
    """Says which of these nodes can't reach each other; empty if all can."""
    return listed(f"{first} and {other} can't reach each other" for first, other in _between(nodes, links))


def _between(nodes: Collection[str], links: Collection[Link]) -> list[Link]:
    known = set(nodes)
    return sorted(pair for pair in links if known.issuperset(pair))
