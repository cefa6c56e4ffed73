"""Chooses a job's pair of ports: MASTER_PORT for its script, and MASTER_PORT + 2 for the TCPStore service.

They lie below the range from which the kernel takes ports for outgoing connections. In that range any client of the
host could take a port that was free a moment ago.
"""

from __future__ import annotations

import random
import socket
from collections.abc import Iterator
from pathlib import Path

from seamark._base.environment import STORE_OFFSET

LOWEST = 20_000
USUAL_LOWEST_EPHEMERAL = 32_768
TRIES = 64


def candidates(host: str, fixed: int) -> Iterator[int]:
    """Values of MASTER_PORT to try, in order, beginning with ``fixed`` unless that is 0.

    Others follow, because torchrun needs only the one port, and users give their jobs neighbouring ones.
    """
    others = random.sample(master_ports(_lowest_ephemeral()), TRIES)
    for port in [fixed, *others] if fixed else others:
        if _is_free(host, port) and _is_free(host, port + STORE_OFFSET):
            yield port


def master_ports(lowest_ephemeral: int) -> range:
    """Returns the candidate range for MASTER_PORT, below the ephemeral ports.

    If the host's ephemeral range leaves too few ports, the range for Linux's default setting is used.
    """
    below = range(LOWEST, lowest_ephemeral - STORE_OFFSET)
    return below if len(below) >= TRIES else range(LOWEST, USUAL_LOWEST_EPHEMERAL - STORE_OFFSET)


def _lowest_ephemeral() -> int:
    return int(Path("/proc/sys/net/ipv4/ip_local_port_range").read_text().split()[0])


def _is_free(host: str, port: int) -> bool:
    with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((host, port))
            probe.listen(1)
        except (OSError, OverflowError):
            return False
    return True
