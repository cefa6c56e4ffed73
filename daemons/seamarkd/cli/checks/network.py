"""Checks of ``seamark doctor``: the daemons' addresses, the name of this host, clocks, and a HOSTFILE."""

from __future__ import annotations

import errno
import functools
import os
import shutil
import socket
import time
from pathlib import Path

from seamark._base.hostnames import is_loopback, parse_ip, with_brackets, without_brackets
from seamark._protocol.interfaces import each_address
from seamark._protocol.messages import CoordinatorStatus, LighthouseStatus
from seamark._protocol.releases import ReleaseMismatch
from seamarkd.cli.checks.check import Check
from seamarkd.cli.checks.config_mismatch import key_mismatch
from seamarkd.cluster.hostfile import HostfileError, parse
from seamarkd.common.counts import counted
from seamarkd.config.addresses import connectable, on_loopback
from seamarkd.config.settings import Settings, SettingsError
from seamarkd.config.shared_suite import no_permission
from seamarkd.config.validation import WILDCARDS
from seamarkd.remote.addresses import on_this_host
from seamarkd.remote.client import ask_one
from seamarkd.remote.key_handshake import KEY_ADVICE, key_refusal
from seamarkd.remote.zmtp_greeting import security_mechanism
from seamarkd.views.text import duration

ASK_TIMEOUT = 0.5
CLOCK_TOLERANCE = 0.5
"""Allowed clock skew from the head, in seconds. Skew affects only log timestamps, not Seamark's decisions."""
UNKNOWN_HOST = -1
"""Pseudo-errno for a host name that can't be resolved."""
NAME_ADVICE = "use its IP address, or add the name to /etc/hosts or DNS"


def addresses(settings: Settings) -> list[Check]:
    """Checks that each daemon either responds at its address or could bind to it."""
    asked_at = time.time()
    try:
        key = settings.key_for_questions()
    except SettingsError:
        key = None  # the check of the keys reports it
    lighthouse = ask_one(settings.lighthouse.address, LighthouseStatus, ASK_TIMEOUT, key)
    answered_at = time.time()
    coordinator = ask_one(settings.coordinator.address, CoordinatorStatus, ASK_TIMEOUT, key)
    has_keys = settings.keys_directory is not None

    def obstacles(role: str, address: str) -> tuple[int | None, str]:
        mechanism = security_mechanism(connectable(address))
        return bind_error(address), no_permission(address) or key_mismatch(role, address, has_keys, mechanism)

    requests, events, jobs = settings.lighthouse.address, settings.lighthouse.events, settings.coordinator.address
    checks = [
        address_check("lighthouse", requests, lighthouse, *obstacles("lighthouse", requests)),
        events_check(events, lighthouse, *obstacles("lighthouse", events)),
        address_check("coordinator", jobs, coordinator, *obstacles("coordinator", jobs)),
    ]
    if not isinstance(coordinator, str) and key is not None and key.role != "node":
        checks += _node_key(settings)
    if not isinstance(lighthouse, str) and not on_this_host(settings.lighthouse.address):
        checks.append(clock_check(lighthouse.wall_clock, asked_at, answered_at))
    return checks


def _node_key(settings: Settings) -> list[Check]:
    """Checks that the head accepts the agent's node key, which differs from the key that this command uses."""
    try:
        refusal = key_refusal(connectable(settings.coordinator.address), settings.key("node", settings.node))
    except SettingsError:
        return []  # the check of the keys reports it
    return [Check("problem", f"node {settings.node}: {refusal}", KEY_ADVICE)] if refusal else []


def clock_check(head: float, asked_at: float, answered_at: float) -> Check:
    """Checks the clock skew between this host and the head.

    ``head`` is the head's wall-clock time, which was read between the local times ``asked_at`` and ``answered_at``.
    """
    early, late = asked_at - head, answered_at - head
    if early <= CLOCK_TOLERANCE and late >= -CLOCK_TOLERANCE:
        return Check("ok", f"clock: within {max(abs(early), abs(late), 0.001):.3f} s of the head's")
    ahead = early > 0
    seconds = early if ahead else -late
    return Check(
        "warning",
        f"clock: at least {seconds:.1f} s {'ahead of' if ahead else 'behind'} the head's",
        "times in the hosts' logs can't be compared: use the same time source on both (chronyc tracking)",
    )


def bind_error(address: str) -> int | None:
    """Tries to bind to a TCP address, and returns the errno, or 0 on success.

    Returns None if the address is not a TCP address of this host. Also returns None for a list of several heads,
    because a standby does not listen.
    """
    if not address.startswith("tcp://") or len(each_address(address)) > 1:
        return None
    host, _, port = address.removeprefix("tcp://").rpartition(":")
    ip = resolve(without_brackets(host))
    if ip is None:
        return UNKNOWN_HOST
    try:
        with socket.socket(socket.AF_INET6 if ":" in ip else socket.AF_INET) as probe:
            # As ZeroMQ does: connections of a stopped daemon in TIME_WAIT don't block the port.
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind((ip, int(port)))
    except OSError as error:
        return None if error.errno == errno.EADDRNOTAVAIL and not is_loopback(host) else error.errno
    return 0


@functools.cache
def resolve(host: str) -> str | None:
    """The IP address of a host, IPv4 first, as the daemons resolve names; None if the name is unknown.

    The result is cached: a resolver that can't be reached takes ten seconds to fail.
    """
    if parse_ip(host) is not None:
        return host
    try:
        found = socket.getaddrinfo(None if host == "*" else host, 0, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
    except (OSError, UnicodeError):  # UnicodeError: this can't be the name of a host
        return None
    return str(min(found, key=lambda entry: entry[0] != socket.AF_INET)[4][0])


def agent_host(settings: Settings) -> Check:
    """Whether other hosts can reach this one by ``agent.host``."""
    host = settings.agent.host
    error = bind_error(f"tcp://{with_brackets(host)}:0")
    return agent_host_check(host, error, single_host=on_loopback(settings.lighthouse.address))


def agent_host_check(host: str, error: int | None, *, single_host: bool) -> Check:
    """Checks ``agent.host``, given its ``bind_error``. A loopback address is fine in a ``single_host`` cluster."""
    advice = "set agent.host to the name or address by which other hosts reach this one"
    if error == UNKNOWN_HOST:
        return Check("problem", f"agent.host {host}: this host can't resolve the name", NAME_ADVICE)
    if error is None:
        return Check("problem", f"agent.host {host}: is not an address of this host", advice)
    if error:
        return Check("problem", f"agent.host {host}: {os.strerror(error)}", advice)
    if host in WILDCARDS or (is_loopback(host) and not single_host):
        return Check("warning", f"agent.host {host}: other hosts can't reach an agent of this host by it", advice)
    return Check("ok", f"agent.host {host}: an address of this host")


def hostfile(path: Path) -> list[Check]:
    """Parses a HOSTFILE, and reports either a summary or all of its errors. The hosts are not contacted."""
    try:
        read = parse(str(path), path.read_bytes())
    except OSError as error:
        return [Check("problem", f"{path}: can't be read: {error.strerror}", "give the path of cluster-up.sh's file")]
    except HostfileError as error:
        return [Check("problem", problem) for problem in error.problems]
    count = counted(len(read.hosts), "host")
    checks = [Check("ok", f"{path}: {count}, the head is {read.hosts[0].name}"), *(Check("ok", n) for n in read.notes)]
    if shutil.which("ssh") is None:
        checks.append(Check("problem", "ssh: not found; cluster-up.sh needs it", "install OpenSSH"))
    return checks


def address_check(
    role: str, address: str, answer: CoordinatorStatus | LighthouseStatus | str, error: int | None, mismatch: str = ""
) -> Check:
    """Checks the address of one daemon.

    ``answer`` is its status, or why there is none; ``error`` is the ``bind_error`` of the address. ``mismatch`` says
    why a running daemon may not answer this user, in the form ``reason: advice``.
    """
    if not isinstance(answer, str):
        return Check("ok", f"{role} at {address}: answers, pid {answer.pid}, up for {duration(answer.uptime)}")
    if isinstance(answer, ReleaseMismatch):
        reason, _, advice = answer.partition(": ")
        return Check("problem", f"{role} at {address}: {reason}", advice)
    if KEY_ADVICE in answer:
        return Check("problem", f"{role}: {answer.replace(f': {KEY_ADVICE}', '')}", KEY_ADVICE)
    if error == UNKNOWN_HOST:
        return Check("problem", f"{role} at {address}: this host can't resolve the name", NAME_ADVICE)
    if len(each_address(address)) > 1:
        return Check("problem", f"{role}: {answer}", "start the daemons on a head (seamark up) and their database")
    if error is None:
        if address.startswith("ipc://"):
            reason, _, advice = mismatch.partition(": ")
            return Check("problem" if reason else "ok", f"{role} at {address}: {reason or 'does not run'}", advice)
        advice = "start it there (seamark up), or look for a firewall between the hosts"
        return Check("problem", f"{role} at {address}, on another host: {answer}", advice)
    return _local_port(role, address, error, mismatch)


def events_check(address: str, lighthouse: LighthouseStatus | str, error: int | None, mismatch: str = "") -> Check:
    """Checks the lighthouse's event address. That socket answers no requests, so the lighthouse's status is used."""
    if not isinstance(lighthouse, str):
        if error == 0:
            return Check(
                "problem",
                f"events at {address}: nothing listens there, although the lighthouse answers",
                "compare lighthouse.events with the configuration that the lighthouse was started with",
            )
        return Check("ok", f"events at {address}: the lighthouse's")
    if error is None or error == UNKNOWN_HOST or KEY_ADVICE in lighthouse or isinstance(lighthouse, ReleaseMismatch):
        return Check("ok", f"events at {address}: can't be checked from this host")
    return _local_port("events", address, error, mismatch)


def _local_port(role: str, address: str, error: int, mismatch: str) -> Check:
    if error == 0:
        return Check("ok", f"{role} at {address}: free")
    if mismatch:
        reason, _, advice = mismatch.partition(": ")
        return Check("problem", reason, advice)
    if error == errno.EADDRINUSE:
        port = address.rpartition(":")[2]
        return Check(
            "problem",
            f"{role} at {address}: another program uses the port",
            f"find it with ss -ltnp 'sport = :{port}'; stop it, or configure another port",
        )
    return Check("problem", f"{role} at {address}: {os.strerror(error)}", "configure an address of this host")
