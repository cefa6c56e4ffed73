"""Waits until the host names that a daemon listens on can be resolved.

In Kubernetes, the name server learns the name of a pod only after the pod has started.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Iterable

from seamark._protocol.interfaces import NAME_TIMEOUT, WILDCARDS, each_address, host_of, is_literal, look_up
from seamarkd.config.addresses import own_part
from seamarkd.config.settings import SettingsError

log = logging.getLogger(__name__)

INTERVAL = 0.25


def own_head(address: str, host: str) -> str:
    """Returns this host's entry among the head addresses, like ``own_part``, but waits for names to resolve.

    Raises:
        SettingsError: no address belongs to this host, or more than one.
    """
    deadline = time.monotonic() + NAME_TIMEOUT
    while True:
        try:
            return own_part(address, host)
        except ValueError as error:
            names = (host_of(single) for single in each_address(address))
            if all(map(look_up, names)) or time.monotonic() > deadline:
                raise SettingsError([str(error)]) from None
        time.sleep(INTERVAL)


async def wait_for_names(addresses: Iterable[str], ended: asyncio.Future[int]) -> None:
    """Waits until the host names in ``addresses`` resolve or ``ended`` is done.

    Raises:
        SettingsError: a name is still unknown after ``NAME_TIMEOUT`` seconds.
    """
    deadline = time.monotonic() + NAME_TIMEOUT
    for host in dict.fromkeys(map(host_of, addresses)):
        if not host or host in WILDCARDS or is_literal(host):
            continue
        waits = False
        # In a thread, because a name server that does not answer takes seconds.
        while not await asyncio.to_thread(look_up, host) and not ended.done():
            if time.monotonic() > deadline:
                raise SettingsError(
                    [f"{host}: this host can't resolve the name: use its IP address, or add it to /etc/hosts or DNS"]
                )
            if not waits:
                log.warning("waiting up to %g s for the host name %s to resolve", NAME_TIMEOUT, host)
                waits = True
            await asyncio.wait([ended], timeout=INTERVAL)
