"""Starts and stops a host's prefetch program, through an order in the job's memory."""

from __future__ import annotations

import contextlib
import json
import os
import sys
from typing import NamedTuple

from seamark._base.environment import MEMORY_FD, for_helper
from seamark._base.open_files import closing_from
from seamark._worker.host.host_memory import HostMemory

ORDER = "prefetch order"
"""The area whose header has the `PrefetchOrder`, after one byte that says whether it still holds."""
HOLDS, IS_OVER = b"1", b"0"
MEMORY_IN_PROGRAM = 3
"""The descriptor under which the program gets the job's memory."""


class PrefetchOrder(NamedTuple):
    """Where a host's state may be.

    Attributes:
        start: names this start of the ranks, and is equal on all hosts.
        host, hosts: the index of this host, and the number of the job's hosts.
        directory: the checkpoint directory; empty if none is known.
        step: the step that the user has asked for, if any.
    """

    start: str
    host: int
    hosts: int
    directory: str = ""
    step: int | None = None

    def ranks_among(self, world_size: int) -> range:
        """Returns the ranks whose state this host probably needs, if ``world_size`` ranks have saved it."""
        first = self.host * world_size // self.hosts
        end = (self.host + 1) * world_size // self.hosts
        return range(first, max(end, first + 1))

    def encode(self) -> bytes:
        """Serializes the order. Unlike msgspec, the json module accepts file names that are not valid UTF-8."""
        return json.dumps(self).encode()

    def holds(self, memory: HostMemory) -> bool:
        """Returns whether neither `stop_prefetch` nor another order has come since this one."""
        return memory.area(ORDER).read_header() == HOLDS + self.encode()


def start_prefetch(order: PrefetchOrder, memory: HostMemory) -> None:
    """Starts the program, unless another process of this host has given the same order. It ends with this process."""
    with contextlib.suppress(OSError), (area := memory.area(ORDER)).locked():
        if area.read_header()[1:] == order.encode():
            return
        area.write_header(HOLDS + order.encode())
        command = [sys.executable, "-P", "-m", f"{__package__}.program", order.encode().decode(), str(os.getpid())]
        # The shell exits at once, so the script has no child that its os.wait() could find.
        shell = os.posix_spawn(
            "/bin/sh",
            ["sh", "-c", '"$@" >/dev/null 2>&1 &', "sh", *command],
            for_helper(os.environ) | {MEMORY_FD: str(MEMORY_IN_PROGRAM)},
            file_actions=[(os.POSIX_SPAWN_DUP2, area.fd, MEMORY_IN_PROGRAM), *closing_from(MEMORY_IN_PROGRAM + 1)],
        )
        os.waitpid(shell, 0)


def stop_prefetch(memory: HostMemory) -> None:
    """Has the program exit, if there is one. Its cache is freed once no rank has it mapped."""
    for area in memory.areas(ORDER).values():
        with contextlib.suppress(OSError), area.locked():
            area.write_header(IS_OVER + area.read_header()[1:])
