"""Runs a lighthouse in this process, without supervisord or a state directory, for tests and small setups.

with seamarkd.lighthouse.serve() as lighthouse:
    manager = seamark.Manager(lighthouse_addr=lighthouse.address, ...)
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import zmq
from msgspec import Struct

from seamark._protocol.keys import own
from seamarkd.lighthouse.replicas import ReplicaOptions
from seamarkd.lighthouse.shell import LighthouseShell
from seamarkd.runtime.key_authentication import Authenticator


class Served(Struct, frozen=True):
    """The request address and event address of a running lighthouse, both as ``tcp://HOST:PORT``."""

    address: str
    events: str


@contextmanager
def serve(
    address: str = "tcp://127.0.0.1:0",
    events: str = "tcp://127.0.0.1:0",
    *,
    min_replicas: int = 1,
    join_timeout: float = 60.0,
    heartbeat_timeout: float = 5.0,
    failure_tick: float = 1.0,
    epoch: int = 1,
    keys: Path | None = None,
) -> Iterator[Served]:
    """Context manager that runs a lighthouse on a background thread.

    It yields a ``Served`` with the bound addresses, and stops the lighthouse when the ``with`` block exits.

    Args:
        address: the address to listen on for requests. Port 0 selects a free port.
        events: the address to publish events on. Port 0 selects a free port.
        min_replicas: the minimum number of replica groups in a quorum.
        join_timeout: seconds that a quorum waits for live members that have not joined. A request can override it.
        heartbeat_timeout: seconds without a heartbeat after which a replica group is declared lost.
        failure_tick: seconds between checks for heartbeat timeouts.
        epoch: the start count. It must exceed the epoch of any earlier lighthouse that the same managers used.
        keys: the directory created by ``seamark keys init``. If None, traffic is unencrypted and any peer may connect.

    Raises:
        zmq.ZMQError: an address is in use.
        KeysError: the keys can't be used.
    """
    options = ReplicaOptions(min_replicas, join_timeout, heartbeat_timeout, failure_tick)
    context: zmq.Context[Any] = zmq.Context()

    async def start() -> tuple[LighthouseShell, Authenticator | None]:
        authenticator = Authenticator(context, own(keys, "daemon"), keys) if keys is not None else None
        return LighthouseShell(context, address, events, epoch, options, authenticator=authenticator), authenticator

    try:
        # A runner cancels what still runs on its loop, and awaits it.
        with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
            shell, authenticator = runner.run(start())
            loop = runner.get_loop()
            thread = threading.Thread(target=loop.run_forever, name="seamark-lighthouse", daemon=True)
            thread.start()
            try:
                yield Served(shell.address, shell.events)
            finally:
                loop.call_soon_threadsafe(shell.close)
                if authenticator is not None:
                    loop.call_soon_threadsafe(authenticator.close)
                loop.call_soon_threadsafe(loop.stop)
                thread.join()
    finally:
        context.destroy(linger=0)
