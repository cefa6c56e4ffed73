"""The commands that ``scripts/cluster-up.sh`` and ``cluster-down.sh`` run on each host of a HOSTFILE.

``python -m seamarkd.cluster up NAME none|keys|insecure boot|no-boot [HEADS DATABASE] < HOSTFILE`` prints them: a
fixed number of lines for each host, and no line is empty. ``down NAME OPTION`` does the same for ``seamark down``. Only
the standard library is imported, as in ``seamarkd.cluster.hostfile``.
"""

from __future__ import annotations

import re
import shlex
import sys
from dataclasses import astuple, dataclass

from seamark._base.hostnames import is_loopback, parse_ip, with_brackets
from seamarkd.cluster.hostfile import Host, Hostfile, HostfileError, parse
from seamarkd.exit_codes import CONFIGURATION

HOME_KEYS = '"$HOME/.config/seamark/keys"'
"""The default directory of a host's keys; the shell on that host expands it."""
KEY_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]*")
WITHOUT_KEYS = (
    "would listen without keys, and everyone who reaches the daemons could run programs as you: "
    "add --keys DIR, which makes the keys and copies them to the hosts. If you trust every machine on this network, "
    "--insecure starts the daemons without encryption and without keys"
)

NO_WORKERS = (
    "agents=0 or slots=0 is for a head node only, and another host must run workers. "
    "Omit slots to choose the number of workers automatically"
)


@dataclass(frozen=True)
class Step:
    """The shell commands and key files needed to start or stop Seamark on one host."""

    destination: str
    """The ssh destination, ``[USER@]HOST``."""
    leave: str
    """The command that stops any daemons on the host that belong to a different head node."""
    up: str
    down: str
    """The command that undoes ``up``. It keeps the jobs, which may be those from before an upgrade."""
    nodes: str
    """The space-separated node names of the host's agents."""
    key_files: str
    """The key files to copy to the host, or ``all`` for a head node."""
    key_directory: str


def steps(
    hostfile: Hostfile,
    *,
    keys: bool = False,
    insecure: bool = False,
    boot: bool = True,
    heads: int = 1,
    database: str = "",
) -> list[Step]:
    """Builds one ``Step`` per host, starting with the head node.

    Args:
        hostfile: the hosts.
        keys, insecure: how the daemons are protected.
        boot: whether the daemons start at each boot.
        heads: the number of head nodes, taken from the top of the hostfile.
        database: the PostgreSQL database that several heads need.

    Raises:
        HostfileError: the hosts can't reach each other, or a port would be open without keys.
    """
    head = hostfile.hosts[0].address
    problems = [] if keys or insecure else [hostfile.at(hostfile.hosts[0], f"{head} {WITHOUT_KEYS}")]
    for host in hostfile.hosts:
        if is_loopback(head) and not is_loopback(host.address):
            text = f"{host.address} can't reach the head at {head}"
            problems.append(hostfile.at(host, f"{text}: give the head an address=HOST that the other hosts can reach"))
        if keys and not KEY_NAME.fullmatch(host.nodes[0]):
            text = "with keys, a node's name can only have letters, digits, dots, dashes and underscores"
            problems.append(hostfile.at(host, f"{host.nodes[0]}: {text}: set another name with node=NAME"))
    for number, host in enumerate(hostfile.hosts):
        if not host.has_agent and (number >= heads or not any(other.has_agent for other in hostfile.hosts)):
            problems.append(hostfile.at(host, NO_WORKERS))
    if heads > len(hostfile.hosts):
        problems.append(f"--heads {heads}: there are only {len(hostfile.hosts)} hosts")
    if problems:
        raise HostfileError(problems)
    # Debian maps a host's own name to loopback. So the head listens at the address from which it reaches this peer.
    lasting = f"--save {'--boot' if boot else '--no-boot'}"
    leading = [host.address for host in hostfile.hosts[:heads]]
    return [_step(host, leading, _peer(host, hostfile), database, keys, insecure, lasting) for host in hostfile.hosts]


def _peer(host: Host, hostfile: Hostfile) -> str:
    """Returns another host's address if ``host`` has a name that may resolve to loopback locally, else ``""``."""
    others = [other.address for other in hostfile.hosts if other is not host]
    return others[0] if others and parse_ip(host.address) is None and not is_loopback(host.address) else ""


def _step(host: Host, heads: list[str], peer: str, database: str, keys: bool, insecure: bool, lasting: str) -> Step:
    values = host.values
    is_head = host.address in heads
    directory = values.get("keys", HOME_KEYS)

    def addresses(port: int) -> str:
        # Unquoted, the brackets of an IPv6 address are a shell pattern.
        return shlex.quote(",".join(f"tcp://{with_brackets(head)}:{port}" for head in heads))

    variables = {
        "PEER": peer if is_head else "",
        "LIGHTHOUSE_ADDRESS": addresses(29710),
        "LIGHTHOUSE_EVENTS": addresses(29711),
        "COORDINATOR_ADDRESS": addresses(29712),
        "COORDINATOR_DATABASE": shlex.quote(database) if database and is_head else "",
        "AGENT_HOST": host.address,
        "AGENT_NODE": host.nodes[0] if keys else values.get("node", ""),
        "AGENT_SLOTS": values.get("slots", ""),
        "SECURITY_INSECURE": "true" if insecure else "",
        "SECURITY_KEYS": directory if keys else "",
    }
    assignments = " ".join(f"SEAMARK_{name}={value}" for name, value in variables.items() if value)
    roles = ",".join([*(["lighthouse", "coordinator"] if is_head else []), *(["agent"] if host.has_agent else [])])
    agents = f" --agents {values['agents']}" if "agents" in values and host.has_agent else ""
    return Step(
        destination=host.destination,
        leave=f"{_seamark(host)} leave --for {variables['COORDINATOR_ADDRESS']}{_config(host)}",
        up=f"env {assignments} {_seamark(host)} up --roles {roles}{agents} {lasting}{_config(host)}",
        down=down_command(host, "--keep-jobs", "--forget"),
        nodes=" ".join(host.nodes),
        key_files="all" if is_head else " ".join(f"{name}.key" for name in ["client", *host.nodes]),
        key_directory=directory,
    )


def down_command(host: Host, *options: str) -> str:
    """The command that stops the daemons of a host."""
    return f"{_seamark(host)} down {' '.join(options)}{_config(host)}"


def _seamark(host: Host) -> str:
    return host.values.get("seamark", "seamark")


def _config(host: Host) -> str:
    return f" --config {host.values['config']}" if "config" in host.values else ""


def main(arguments: list[str]) -> int:
    """Prints the per-host commands for the HOSTFILE on stdin. Errors and warnings go to stderr."""
    action, name, *options = arguments
    program = f"cluster-{action}.sh"
    try:
        hostfile = parse(name, sys.stdin.buffer.read())
        if action == "down":
            lines = [line for host in hostfile.hosts for line in (host.destination, down_command(host, *options))]
        else:
            for note in hostfile.notes:
                print(f"{program}: {note}", file=sys.stderr)
            access, boot, *several = options
            heads, database = several or ("1", "")
            planned = steps(
                hostfile,
                keys=access == "keys",
                insecure=access == "insecure",
                boot=boot == "boot",
                heads=int(heads),
                database=database,
            )
            lines = [line for step in planned for line in astuple(step)]
    except HostfileError as error:
        for problem in error.problems:
            print(f"{program}: {problem}", file=sys.stderr)
        return CONFIGURATION
    print("\n".join(lines))
    return 0
