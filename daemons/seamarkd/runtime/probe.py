"""Connects to a silent peer, to find out whether its host and its process live."""

from __future__ import annotations

import asyncio
import logging

from seamarkd.common.effects import ProbeResult

log = logging.getLogger(__name__)

PROBE_TIMEOUT = 0.2
PROBE_AGAIN = 0.05
"""Seconds until a second connection is tried as well: the kernel repeats a lost SYN only after a second."""


async def probe(address: str, timeout: float = PROBE_TIMEOUT, again: float = PROBE_AGAIN) -> ProbeResult:
    """Connects to ``address`` and returns ``accepted``, ``refused`` or ``silent`` within ``timeout`` seconds.

    Another concurrent attempt is started every ``again`` seconds.
    """
    attempts: set[asyncio.Task[ProbeResult]] = set()
    try:
        async with asyncio.timeout(timeout):
            while True:
                attempts.add(asyncio.create_task(_attempt(address)))
                done, _ = await asyncio.wait(attempts, timeout=again, return_when=asyncio.FIRST_COMPLETED)
                for attempt in done:
                    return attempt.result()
    except TimeoutError:
        return "silent"
    finally:
        for attempt in attempts:
            attempt.cancel()


async def _attempt(address: str) -> ProbeResult:
    try:
        if address.startswith("ipc://"):
            _, writer = await asyncio.open_unix_connection(address.removeprefix("ipc://"))
        else:
            host, _, port = address.removeprefix("tcp://").rpartition(":")
            _, writer = await asyncio.open_connection(host.strip("[]"), int(port))
        writer.close()
    except (ConnectionError, FileNotFoundError):
        return "refused"
    except (OSError, ValueError) as error:
        log.info("can't probe %s: %s", address, error)
        return "silent"
    return "accepted"
