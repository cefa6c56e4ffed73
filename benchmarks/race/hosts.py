"""Two hosts on one machine, with a throttled link between them and a throttled way to the storage for each."""

from __future__ import annotations

import contextlib
import math
import os
import socket
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

import psutil

from harness.network import Namespace, new_namespace
from harness.relay import Relay
from race.rules import Conditions

DEVICE = "link0"
ADDRESSES = ("10.77.0.1", "10.77.0.2")
STORAGE_PORT = 9000
"""Where each host finds the storage, on its own loopback interface."""
RELAY_BUFFER = 1 << 17
"""The bytes that a connection may have sent ahead of the throttle."""
OWN_PROCESSES = ("setpriv", "--pdeathsig=KILL", "unshare", "--pid", "--fork", "--kill-child", "--mount-proc", "--uts")
# The shell stays, because the first process of a namespace would ignore SIGTERM.
BOOT = 'hostname "$1" && mount --bind "$2" "$3" && cd "$3/work" && shift 3 && "$@"; exit $?'
FOLDERS = {"XDG_RUNTIME_DIR": "run", "XDG_STATE_HOME": "state", "XDG_CONFIG_HOME": "config", "TMPDIR": "tmp"}


class RaceHost:
    """A place in the network, which one machine after the other takes. Each has its own name, disk and processes.

    Args:
        number: its node rank.
        network: its namespace.
        home: its disks and its log go here.
        mount_point: where each machine sees its disk.
        storage: the address of the storage, and the bytes per second of the way there.

    Attributes:
        disk: that of the present machine. The training works in its folder ``work``.
        uploaded, downloaded: the bytes that all its machines have exchanged with the storage.
    """

    def __init__(
        self, number: int, network: Namespace, home: Path, mount_point: Path, storage: tuple[tuple[str, int], float]
    ) -> None:
        self.number = number
        self.log = home / f"host-{number}.log"
        self.disk = home
        self._network = network
        self._home = home
        self._mount_point = mount_point
        self._storage = storage
        self._machines = 0
        self._relays: list[Relay] = []
        self._process: subprocess.Popen[bytes] | None = None

    def run(self, command: str) -> None:
        """Runs a command that configures its network."""
        subprocess.run([*self._network.prefix, *command.split()], check=True)

    def replace(self) -> None:
        """Provides a new machine, with an empty disk."""
        self._machines += 1
        self.disk = self._home / f"host-{self.number}-{self._machines}"
        self.disk.mkdir()
        for folder in ("work", *FOLDERS.values()):
            (self.disk / folder).mkdir(mode=0o700)
        self.run(f"ip link set {DEVICE} up")

    def start(self, command: Sequence[str], environment: Mapping[str, str]) -> None:
        """Starts a launcher on the present machine. All other processes end with it."""
        listener = self._network.call(lambda: socket.create_server(("127.0.0.1", STORAGE_PORT)))
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, RELAY_BUFFER)
        self._relays.append(Relay(*self._storage, listener))
        folders = {name: str(self._mount_point / folder) for name, folder in FOLDERS.items()}
        boot = ["sh", "-c", BOOT, "-", self.disk.name, str(self.disk), str(self._mount_point)]
        with self.log.open("ab") as log:
            self._process = subprocess.Popen(
                [*self._network.prefix, *OWN_PROCESSES, *boot, *command],
                env={**environment, **folders},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    @property
    def exit_code(self) -> int | None:
        """The exit code of the launcher, if it has ended by itself."""
        return None if self._process is None else self._process.poll()

    def terminate(self) -> None:
        """Sends SIGTERM to the launcher."""
        (shell,) = psutil.Process(self._process.pid).children()
        # The shell's other children are orphans that it has adopted.
        min(shell.children(), key=psutil.Process.create_time).terminate()

    def stop(self) -> None:
        """Kills all its processes, if it has any."""
        if self._process is None:
            return
        while self._process.poll() is None:
            with contextlib.suppress(psutil.NoSuchProcess):
                for shell in psutil.Process(self._process.pid).children():
                    shell.kill()
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._process.wait(0.1)
        self._process = None
        self._relays[-1].cut()

    def vanish(self) -> None:
        """Takes the machine away. The other host gets no last packet from it."""
        self.run(f"ip link set {DEVICE} down")
        self.stop()

    def unthrottle_storage(self) -> None:
        """Lets the running launcher use the storage at full speed."""
        self._relays[-1].rate = math.inf

    @property
    def uploaded(self) -> int:
        return sum(relay.sent for relay in self._relays)

    @property
    def downloaded(self) -> int:
        return sum(relay.received for relay in self._relays)

    def link_bytes(self) -> tuple[int, int]:
        """Returns the bytes that it has sent to the other host, and received from it."""
        table = self._network.call(Path("/proc/thread-self/net/dev").read_text)
        counters = table.partition(f"{DEVICE}:")[2].split()
        return int(counters[8]), int(counters[0])


@contextlib.contextmanager
def linked_hosts(conditions: Conditions, home: Path, mount_point: Path, storage_port: int) -> Iterator[list[RaceHost]]:
    """Yields two hosts that have a machine each, and ends all their processes. Raises NoNamespaces."""
    storage = (("127.0.0.1", storage_port), conditions.size / conditions.write)
    bits_per_second = int(8 * conditions.size / conditions.link)
    with contextlib.ExitStack() as stack:
        networks = [new_namespace() for _ in ADDRESSES]
        for network in networks:
            stack.callback(os.close, network.namespace)
        hosts = [RaceHost(number, network, home, mount_point, storage) for number, network in enumerate(networks)]
        hosts[0].run(f"ip link add {DEVICE} type veth peer name {DEVICE} netns {networks[1].path}")
        for host, address in zip(hosts, ADDRESSES, strict=True):
            stack.callback(host.stop)
            host.run("ip link set lo up")
            host.run(f"ip address add {address}/24 dev {DEVICE}")
            host.run(f"tc qdisc add dev {DEVICE} root tbf rate {bits_per_second}bit burst 512k latency 200ms")
            host.replace()
        yield hosts
