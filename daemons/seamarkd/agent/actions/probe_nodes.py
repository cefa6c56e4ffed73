"""Connects to other agents, to find out which nodes this one can't reach."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping

from seamarkd.runtime.probe import probe

ROUNDS = 2
"""Rounds without any connection after which a node counts as unreachable. Each has several attempts."""
ROUND_TIMEOUT = 1.0
ATTEMPT_EVERY = 0.25
PAUSE = 0.5
"""Seconds between two rounds. An error such as "no route to host" ends a round at once."""
AT_ONCE = 50
"""Maximum number of nodes that are probed concurrently."""


async def unreachable(addresses: Mapping[str, str]) -> list[str]:
    """Returns the nodes that this agent could not connect to. ``addresses`` maps each node to its address.

    A node that refuses the connection is reachable: only its agent is down.
    """
    free = asyncio.Semaphore(AT_ONCE)

    async def reaches(address: str) -> bool:
        async with free:
            for number in range(ROUNDS):
                await asyncio.sleep(PAUSE if number else 0.0)
                if await probe(address, ROUND_TIMEOUT, ATTEMPT_EVERY) != "silent":
                    return True
            return False

    reached = await asyncio.gather(*(reaches(address) for address in addresses.values()))
    return [node for node, reachable in zip(addresses, reached, strict=True) if not reachable]
