"""Hosts on one machine: network namespaces joined by a router that loses, cuts and counts what it is told to.

Each host has a TUN device; the router is a thread that reads packets from one and writes them to another. No bridge,
no firewall, no netem: nothing of it needs more than root, and nothing of it is left when the descriptors are closed.
A host that is cut off keeps its link and its addresses, and its packets are dropped without a TCP reset.
"""

from __future__ import annotations

import fcntl
import os
import random
import select
import struct
import subprocess
import threading
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Self

TUNSETIFF = 0x400454CA
IFF_TUN, IFF_NO_PI = 0x0001, 0x1000
MTU = 1_500
DEVICE = "tun0"


class NoNamespaces(Exception):
    """This machine or this user can't make network namespaces."""


@dataclass(frozen=True)
class Namespace:
    """A network namespace. It lasts while its descriptor ``namespace`` is open, or a process is in it."""

    namespace: int

    @classmethod
    def enter_new(cls) -> Self:
        """Moves the calling thread into a new one.

        Raises:
            NoNamespaces: with the reason.
        """
        try:
            os.unshare(os.CLONE_NEWNET)
        except OSError as error:
            raise NoNamespaces(f"unshare: {error.strerror}") from error
        return cls(os.open("/proc/thread-self/ns/net", os.O_RDONLY))

    @property
    def path(self) -> str:
        """The file by which other programs find it."""
        return f"/proc/{os.getpid()}/fd/{self.namespace}"

    @property
    def prefix(self) -> tuple[str, ...]:
        """What a command is run by in this namespace."""
        return ("nsenter", f"--net={self.path}")

    def call[T](self, work: Callable[[], T]) -> T:
        """Calls it in a thread on this host: the sockets that it makes, also in threads of its own, are this host's."""

        def there() -> T:
            os.setns(self.namespace, os.CLONE_NEWNET)
            return work()

        return _in_a_thread(there)


def new_namespace() -> Namespace:
    """Returns a network namespace without addresses. Raises NoNamespaces."""
    return _in_a_thread(Namespace.enter_new)


@dataclass(frozen=True)
class Host(Namespace):
    """A network namespace whose TUN device has one IPv4 ``address``, which all other hosts reach."""

    address: str
    tun: int


class Network:
    """The router and its hosts, 10.99.0.1 and on.

    Args:
        hosts: how many.
        seed: of what is lost.

    Raises:
        NoNamespaces: with the reason.
    """

    def __init__(self, hosts: int, seed: int = 0) -> None:
        self.hosts = [_make_host(f"10.99.0.{number}") for number in range(1, hosts + 1)]
        self.loss = 0.0
        """The share of packets that is lost, on the way between any two hosts."""
        self._random = random.Random(seed)
        self._cut: frozenset[tuple[str, str]] = frozenset()
        self._start()

    def cut(self, host: Host, others: Iterable[Host] | None = None, *, sends: bool = True, hears: bool = True) -> None:
        """From now on what it sends to the others (by default to all), hears from them, or both goes nowhere."""
        others = [other for other in (self.hosts if others is None else others) if other is not host]
        lost = {(host.address, other.address) for other in others} if sends else set()
        lost |= {(other.address, host.address) for other in others} if hears else set()
        self._cut |= lost

    def cut_way(self, sender: Host, receiver: Host) -> None:
        """From now on what one host sends to another one goes nowhere. The other direction works."""
        self._cut |= {(sender.address, receiver.address)}

    def mend(self) -> None:
        """Nothing is cut any more."""
        self._cut = frozenset()

    def destroy(self, host: Host) -> None:
        """From now on there is no such host; its namespace ends with the last process in it."""
        self._stop()
        self.hosts.remove(host)
        _close(host)
        self._start()

    def create(self, address: str) -> Host:
        """A new host, which may have the address of a destroyed one."""
        host = _make_host(address)
        self._stop()
        self.hosts.append(host)
        self._start()
        return host

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.close()

    def close(self) -> None:
        """Ends the router; the namespaces end with the last process in them."""
        self._stop()
        for host in self.hosts:
            _close(host)

    def _start(self) -> None:
        self._end, end = os.pipe()
        self._thread = threading.Thread(target=self._route, args=(end,), name="router", daemon=True)
        self._thread.start()

    def _stop(self) -> None:
        """Packets wait in the devices until the next router starts."""
        os.close(self._end)
        self._thread.join()

    def _route(self, end: int) -> None:
        ways = {_packed(host.address): host.tun for host in self.hosts}
        waiting = select.poll()
        for descriptor in (end, *ways.values()):
            waiting.register(descriptor, select.POLLIN | select.POLLHUP)
        while True:
            for descriptor, _ in waiting.poll():
                if descriptor == end:
                    os.close(end)
                    return
                self._forward(descriptor, ways)

    def _forward(self, descriptor: int, ways: dict[bytes, int]) -> None:
        try:
            packet = os.read(descriptor, 65_536)
        except BlockingIOError:
            return
        way = ways.get(packet[16:20])
        if packet[0] >> 4 != 4 or way is None:
            return
        if self._cut and (_printed(packet[12:16]), _printed(packet[16:20])) in self._cut:
            return
        if self.loss and self._random.random() < self.loss:
            return
        try:
            os.write(way, packet)
        except OSError:
            return  # its queue is full: routers drop then, too


def _close(host: Host) -> None:
    os.close(host.tun)
    os.close(host.namespace)


def _make_host(address: str) -> Host:
    """A namespace, made by a thread that stays in it only so long."""

    def make() -> Host:
        namespace = Namespace.enter_new().namespace
        try:
            tun = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
            fcntl.ioctl(tun, TUNSETIFF, struct.pack("16sH22x", DEVICE.encode(), IFF_TUN | IFF_NO_PI))
        except OSError as error:
            raise NoNamespaces(f"/dev/net/tun: {error.strerror}") from None
        for command in (
            "link set lo up",
            f"link set {DEVICE} mtu {MTU} up",
            f"address add {address}/24 dev {DEVICE}",
        ):
            subprocess.run(["ip", *command.split()], check=True)
        return Host(namespace, address, tun)

    if not Path("/dev/net/tun").exists():
        raise NoNamespaces("there is no /dev/net/tun")
    return _in_a_thread(make)


def _in_a_thread[T](work: Callable[[], T]) -> T:
    results: list[T] = []
    errors: list[BaseException] = []

    def run() -> None:
        try:
            results.append(work())
        except BaseException as error:
            errors.append(error)

    thread = threading.Thread(target=run)
    thread.start()
    thread.join()
    if errors:
        raise errors[0]
    return results[0]


def _packed(address: str) -> bytes:
    return bytes(map(int, address.split(".")))


def _printed(address: bytes) -> str:
    return ".".join(map(str, address))
