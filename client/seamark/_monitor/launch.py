"""Reads a process's rank and job addresses from environment variables set by torchrun, Slurm or the user."""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import NamedTuple

from seamark._base import environment as names
from seamark._monitor import slurm
from seamark._protocol.interfaces import (
    address_of,
    host_of,
    interface_towards,
    is_loopback,
    source_towards,
    torch_sockets,
    wait_for_name,
)

LIGHTHOUSE_OFFSET, EVENTS_OFFSET = 3, 4
"""Ports of the lighthouse, counted from MASTER_PORT. The TCPStore's service has MASTER_PORT+2."""
ANOTHER_PORT = (
    "choose another MASTER_PORT, below 32768, where Linux's ephemeral port range starts (torchrun --master-port "
    "PORT; with --standalone or the c10d backend, torchrun picks an arbitrary port)"
)
_TASK_VARIABLES = ("SLURM_PROCID", "SLURM_NTASKS", "SLURM_LOCALID", "SLURM_NODEID")


class MonitorError(RuntimeError):
    """The process can't be monitored; the message says what to do."""


class LaunchedRank(NamedTuple):
    """A rank's place in the job, and the addresses of the job's services.

    ``hosted``: the lighthouse runs on rank 0's host. ``host``: this host's address for the lighthouse's host.
    ``interface``: the network interface towards rank 0's host; empty for a job on loopback.
    ``confined``: ``master_addr`` is a loopback address, in place of the launcher's network address for this host.
    """

    job: str
    rank: int
    world_size: int
    local_rank: int
    local_world_size: int
    generation: int
    master_addr: str
    master_port: int
    lighthouse: str
    events: str
    hosted: bool
    host: str
    interface: str = ""
    confined: bool = False

    @property
    def serves(self) -> bool:
        """Whether this rank starts the lighthouse."""
        return self.hosted and self.rank == 0

    @classmethod
    def read(cls, environ: Mapping[str, str], *, insecure: bool = False) -> LaunchedRank:
        """Read the environment variables of torchrun or srun.

        Under srun the default MASTER_ADDR is the first host of the step. Rank 0 is there, except with
        ``--distribution=arbitrary``. The default MASTER_PORT follows from the numbers of job and step.

        Raises:
            MonitorError: a variable is missing, is not a number, or contradicts another one.
        """
        environ = _with_slurm_defaults(environ)
        rank = _number(environ, "RANK", "SLURM_PROCID")
        world_size = _number(environ, "WORLD_SIZE", "SLURM_STEP_NUM_TASKS", "SLURM_NTASKS")
        local_rank = _number(environ, "LOCAL_RANK", "SLURM_LOCALID", default=0)
        ranks_here = _number(environ, "LOCAL_WORLD_SIZE", default=0)
        local_world_size = ranks_here
        if not ranks_here:
            ranks_here = _tasks_here(environ)
            local_world_size = max(local_rank + 1, ranks_here)
        generation = _number(environ, "TORCHELASTIC_RESTART_COUNT", "SLURM_RESTART_COUNT", default=0)
        port = _number(environ, "MASTER_PORT")
        if not (0 <= rank < world_size and 0 <= local_rank < local_world_size):
            raise MonitorError(
                f"rank {rank} of {world_size} (local rank {local_rank} of {local_world_size}) is out of range: check "
                "RANK, WORLD_SIZE, LOCAL_RANK and LOCAL_WORLD_SIZE"
            )
        if not 0 < port <= 65_535 - EVENTS_OFFSET:
            raise MonitorError(f"MASTER_PORT={port}: choose one from 1 to {65_535 - EVENTS_OFFSET}")
        allowed = insecure or bool(environ.get(names.SECURITY_KEYS))
        master = _numeric(environ.get("MASTER_ADDR", ""), allowed)
        # Without keys, a job of one host stays on the loopback interface, whatever the host's name resolves to.
        is_one_host = world_size in (1, ranks_here)
        confined = not allowed and is_one_host and not is_loopback(master) and source_towards(master) == master
        if confined:
            master = "127.0.0.1"
        lighthouse, events = environ.get(names.LIGHTHOUSE_ADDRESS, ""), environ.get(names.LIGHTHOUSE_EVENTS, "")
        if bool(lighthouse) != bool(events):
            raise MonitorError(f"set both {names.LIGHTHOUSE_ADDRESS} and {names.LIGHTHOUSE_EVENTS}, or neither")
        job = _job(environ)
        if lighthouse and not job:
            raise MonitorError(
                f"set {names.JOB} to a name that no other job of the lighthouse at {lighthouse} has or had"
            )
        head = _host_of(lighthouse, allowed) if lighthouse else master
        for host in () if allowed else (master, head, _host_of(events, allowed) if events else master):
            if not host.startswith("127.") and host not in ("::1", ""):
                raise MonitorError(
                    f"connections to {host} would be unencrypted: name the directory with the keys in "
                    f"{names.SECURITY_KEYS} (seamark keys --help), or, on a network that you trust, allow it with "
                    "SEAMARK_INSECURE=1 or fork_and_monitor(insecure=True)"
                )
        bracketed = f"[{master}]" if ":" in master else master
        return cls(
            job=job or f"{bracketed}:{port}",
            rank=rank,
            world_size=world_size,
            local_rank=local_rank,
            local_world_size=local_world_size,
            generation=generation,
            master_addr=master,
            master_port=port,
            lighthouse=lighthouse or f"tcp://{bracketed}:{port + LIGHTHOUSE_OFFSET}",
            events=events or f"tcp://{bracketed}:{port + EVENTS_OFFSET}",
            hosted=not lighthouse,
            host=_own_address(head),
            interface="" if not master or is_loopback(master) else interface_towards(master) or "",
            confined=confined,
        )

    @property
    def member(self) -> str:
        """The rank's name in the job's roster."""
        return f"{self.job}/{self.rank}"

    def export(self) -> None:
        """Sets any of torchrun's environment variables and torch's network settings that are missing."""
        if self.confined:
            os.environ["MASTER_ADDR"] = self.master_addr
        if self.interface:
            os.environ |= torch_sockets(self.interface, os.environ)
        for name, value in (
            ("MASTER_ADDR", self.master_addr),
            ("MASTER_PORT", self.master_port),
            ("RANK", self.rank),
            ("WORLD_SIZE", self.world_size),
            ("LOCAL_RANK", self.local_rank),
            ("LOCAL_WORLD_SIZE", self.local_world_size),
        ):
            os.environ.setdefault(name, str(value))


def _with_slurm_defaults(environ: Mapping[str, str]) -> dict[str, str]:
    """Returns ``environ`` with defaults for MASTER_ADDR and MASTER_PORT if this is an srun task.

    Otherwise removes Slurm's task variables, which do not identify a rank outside srun.
    """
    if not slurm.is_task(environ):
        return {name: value for name, value in environ.items() if name not in _TASK_VARIABLES}
    job, step = _number(environ, "SLURM_JOB_ID"), _number(environ, "SLURM_STEP_ID")
    nodes = environ.get("SLURM_STEP_NODELIST", environ.get("SLURM_JOB_NODELIST", ""))
    found = {"MASTER_ADDR": slurm.first_host(nodes), "MASTER_PORT": str(slurm.master_port(job, step))}
    return {name: value for name, value in found.items() if value} | dict(environ)


def _tasks_here(environ: Mapping[str, str]) -> int:
    try:
        return slurm.tasks_here(environ)
    except ValueError as error:
        raise MonitorError(str(error)) from None


def _number(environ: Mapping[str, str], *variables: str, default: int | None = None) -> int:
    for name in variables:
        if name in environ:
            try:
                return int(environ[name])
            except ValueError:
                raise MonitorError(f"{name}={environ[name]!r} must be a whole number") from None
    if default is None:
        raise MonitorError(
            f"{' or '.join(variables)} is not set: start this script with torchrun, srun or `seamark run`, "
            "or set RANK, WORLD_SIZE, MASTER_ADDR and MASTER_PORT"
        )
    return default


def _job(environ: Mapping[str, str]) -> str:
    if environ.get(names.JOB):
        return environ[names.JOB]
    if environ.get("TORCHELASTIC_RUN_ID", "none") != "none":
        return environ["TORCHELASTIC_RUN_ID"]
    if "SLURM_JOB_ID" in environ:
        return f"slurm-{environ['SLURM_JOB_ID']}.{environ.get('SLURM_STEP_ID', '0')}"
    return ""


def _host_of(address: str, for_others: bool) -> str:
    """The numeric host of ``tcp://HOST:PORT``; empty for an address on this host alone."""
    host = host_of(address)
    return _numeric(host, for_others) if host else ""


def _numeric(host: str, for_others: bool) -> str:
    """Resolves a host name to an IP address.

    With ``for_others``, prefers a network address if this host's own name resolves to loopback.
    """
    if not host:
        raise MonitorError("MASTER_ADDR is not set: name the host of rank 0")
    found = wait_for_name(host)
    if not found:
        raise MonitorError(f"{host} can't be looked up: check the name, or give the host's address")
    return address_of(host) if for_others else found[0]


def _own_address(head: str) -> str:
    """Returns this host's source address on the route to ``head``. No packet is sent."""
    if not head:
        return "127.0.0.1"
    source = source_towards(head)
    if source is None:
        raise MonitorError(f"this host has no route to {head}")
    return source
