"""Determines the rendezvous of a multi-host job in which each host runs ``seamark run`` without a cluster.

The rules are pure: they read torchrun's options and the schedulers' variables, and open no socket.
"""

from __future__ import annotations

import re
import zlib
from collections.abc import Mapping

from msgspec import Struct

from seamark._base.job_settings import PORT
from seamark._monitor import slurm
from seamark._protocol.interfaces import bracketed
from seamarkd.config.settings import SettingsError

LOWEST_PORT, PORT_TRIPLES = 16_000, 1_327
"""The range from which the head's three ports are chosen, which lies below the ranks' ports.

The head can't use torchrun's port, which a launcher inside the job may need, or the ports right after it, which users
give to their other jobs.
"""
STATIC_PORT, C10D_PORT = 29_500, 29_400
HIGHEST_PORT = 65_535
JOIN_TIMEOUT, LAST_CALL_TIMEOUT, SLURM_REJOIN_TIMEOUT = 900.0, 30.0, 60.0
OF_EVERY_POD = "KUBERNETES_SERVICE_HOST"
"""A variable that the kubelet gives to every container."""
ENDPOINT = re.compile(r"(?:\[(?P<ipv6>[^\]]+)\]|(?P<name>[\w.-]+))(?::(?P<port>\d{1,5}))?")


class RendezvousOptions(Struct, frozen=True):
    """The options of torchrun that describe a rendezvous. None means that an option was not given."""

    rdzv_id: str | None = None
    rdzv_endpoint: str | None = None
    rdzv_backend: str | None = None
    rdzv_conf: str | None = None
    master_addr: str | None = None
    local_addr: str | None = None
    node_rank: int | None = None


class Rendezvous(Struct, frozen=True):
    """The parameters with which this host finds the job's other hosts.

    Attributes:
        master: the name or address of the host that runs the lighthouse and the coordinator.
        port: the first of their three ports.
        identity: equal on all hosts of a job, and different for two jobs on the same hosts.
        node_rank: this host's number, or None if the hosts have no numbers, as with c10d.
        is_master: None if that depends on whether ``master`` is an address of this host.
        local_addr: the address at which the others reach this host, or empty to look it up.
        join_timeout: seconds to wait for a host at the start.
        rejoin_timeout: seconds to wait for the replacement of a host.
        is_timeout_given: whether the user has set these two timeouts.
        last_call_timeout: seconds that an elastic job waits for more hosts once it has the minimum.
        under_srun: Slurm replaces no single host, but requeues the whole job.
        in_pod: the command runs in a Kubernetes pod, which is replaced by itself.
    """

    master: str
    port: int
    identity: str
    node_rank: int | None
    is_master: bool | None
    local_addr: str
    join_timeout: float
    rejoin_timeout: float
    is_timeout_given: bool
    last_call_timeout: float
    under_srun: bool
    in_pod: bool

    def addresses(self, host: str = "") -> tuple[str, str, str]:
        """Returns the addresses of the lighthouse, its events and the coordinator, by default on the master."""
        place = f"tcp://{bracketed(host or self.master)}"
        return f"{place}:{self.port}", f"{place}:{self.port + 1}", f"{place}:{self.port + 2}"


def node_name(rank: int) -> str:
    """Returns the name of the node with a ``--node-rank``. A replacement has the same name, whatever its host name."""
    return f"node-{rank}"


def nodes_of_srun(environ: Mapping[str, str]) -> int:
    """Returns the number of nodes on which srun has started this command once each, or 1 in all other cases."""
    nodes = environ.get("SLURM_STEP_NUM_NODES", "")
    is_once_each = slurm.is_task(environ) and nodes.isdecimal() and environ.get("SLURM_STEP_NUM_TASKS") == nodes
    # With --pty, only the first task has the shell in which the user has typed this command.
    return int(nodes) if is_once_each and "SLURM_PTY_PORT" not in environ else 1


def find_rendezvous(
    given: RendezvousOptions, master_port: int | None, max_nodes: int, environ: Mapping[str, str]
) -> Rendezvous | None:
    """Returns the rendezvous of a job, or None if neither the options nor Slurm name a master.

    Raises:
        SettingsError: an option has a value that can't work.
    """
    backend, under_srun = given.rdzv_backend or "static", nodes_of_srun(environ) > 1
    if backend not in ("static", "c10d", "seamark"):
        raise _wrong(f"--rdzv-backend {backend}", "write c10d, and name one of the job's hosts in --rdzv-endpoint")
    # Like torchrun, a dynamic rendezvous ignores --node-rank. Many batch scripts pass the same value to all hosts.
    rank = given.node_rank if backend == "static" else None
    master, port = given.master_addr or "", master_port or (STATIC_PORT if backend == "static" else C10D_PORT)
    run_id = "" if given.rdzv_id in (None, "none") else str(given.rdzv_id)
    if given.rdzv_endpoint:
        if not (found := ENDPOINT.fullmatch(given.rdzv_endpoint.strip())):
            raise _wrong(f"--rdzv-endpoint {given.rdzv_endpoint}", "write HOST or HOST:PORT")
        master, port = found["ipv6"] or found["name"], int(found["port"] or port)
    elif not master and under_srun:
        master, rank = slurm.first_host(environ["SLURM_STEP_NODELIST"]), int(environ["SLURM_NODEID"])
        run_id = f"{environ['SLURM_JOB_ID']}.{environ['SLURM_STEP_ID']}"
    elif not master and rank is None:
        return None
    if rank is not None and rank >= max_nodes:
        raise _wrong(f"--node-rank {rank}", f"the hosts of this job have the numbers 0 to {max_nodes - 1}")
    pairs = (item.partition("=") for item in (given.rdzv_conf or "").split(","))
    conf = {name.strip(): value.strip() for name, _, value in pairs}
    is_host = conf["is_host"].lower() in ("1", "true", "t", "yes", "y") if "is_host" in conf else None
    timeout = "join_timeout" if "join_timeout" in conf else "timeout"
    return Rendezvous(
        master=master.strip("[]") or "127.0.0.1",
        port=_first_port(port, run_id, environ),
        identity=f"{port} {run_id}",
        node_rank=rank,
        is_master=is_host if rank is None else rank == 0,
        local_addr=given.local_addr or "",
        join_timeout=_seconds(conf, timeout, JOIN_TIMEOUT),
        rejoin_timeout=_seconds(conf, timeout, SLURM_REJOIN_TIMEOUT if under_srun else JOIN_TIMEOUT),
        is_timeout_given=timeout in conf,
        last_call_timeout=_seconds(conf, "last_call_timeout", LAST_CALL_TIMEOUT),
        under_srun=under_srun,
        # Slurm's nodes may be pods too, but then Slurm decides what is replaced.
        in_pod=bool(environ.get(OF_EVERY_POD)) and not under_srun,
    )


def port_of_ranks(given: RendezvousOptions, master_port: int | None, max_nodes: int) -> int:
    """Returns the MASTER_PORT that torchrun gives the ranks, or 0 where any free port will do."""
    if (given.rdzv_backend or "static") != "static":
        # There the option can only name the rendezvous.
        return (master_port or 0) if max_nodes == 1 else 0
    endpoint = ENDPOINT.fullmatch((given.rdzv_endpoint or "").strip())
    if endpoint and endpoint["port"]:
        port = int(endpoint["port"])
        if port > HIGHEST_PORT:
            raise _wrong(f"--rdzv-endpoint {given.rdzv_endpoint}", f"write a port up to {HIGHEST_PORT}")
        return port
    if master_port is not None:
        return master_port
    has_master = bool(given.master_addr) or given.node_rank is not None
    return STATIC_PORT if has_master and max_nodes > 1 else 0


def _first_port(port: int, run_id: str, environ: Mapping[str, str]) -> int:
    try:
        chosen = PORT.read(environ)
    except ValueError as problem:
        raise SettingsError([str(problem)]) from None
    return chosen or LOWEST_PORT + 3 * ((port + zlib.crc32(run_id.encode(errors="replace"))) % PORT_TRIPLES)


def _seconds(conf: Mapping[str, str], name: str, default: float) -> float:
    if name in conf and not re.fullmatch(r"\d+(\.\d*)?", conf[name]):
        raise _wrong(f"--rdzv-conf {name}={conf[name]}", "write a number of seconds")
    return float(conf.get(name, default))


def _wrong(option: str, cure: str) -> SettingsError:
    return SettingsError([f"{option}: {cure}"])
