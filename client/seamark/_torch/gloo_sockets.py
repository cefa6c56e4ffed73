"""Finds the sockets of this process's process groups.

Gloo runs each group on its own event loop: an epoll descriptor that watches a pipe, one listening socket, and the
connections to the other ranks. The kernel tells what an epoll descriptor watches (``/proc/self/fdinfo``, proc(5)). So
this needs no guess from port numbers, and works while a group is still being created. To know which loops belong to a
group, a hook on torch's constructors notes the loops that appear during its creation.

Nothing here changes a socket.
"""

from __future__ import annotations

import inspect
import os
import re
import socket
import stat
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, ClassVar, NamedTuple

from seamark._base.patching import Undo, patch

_WATCHED = re.compile(r"^tfd:\s*(\d+) .*\bino:([0-9a-f]+)", re.MULTILINE)
# SOCK_NONBLOCK keeps Python from applying socket.setdefaulttimeout() to a descriptor that belongs to Gloo.
_BORROWED_TYPE = socket.SOCK_STREAM | socket.SOCK_NONBLOCK


class Socket(NamedTuple):
    """A descriptor and its inode. If the inode has changed, the descriptor was closed and reused."""

    fd: int
    inode: int

    @contextmanager
    def borrowed(self) -> Iterator[socket.socket]:
        """The socket as a Python object that leaves the descriptor open.

        Raises OSError if the descriptor is no longer this socket.
        """
        self._check(self.fd)
        borrowed = socket.socket(-1, _BORROWED_TYPE, -1, fileno=self.fd)
        try:
            yield borrowed
        finally:
            borrowed.detach()

    def duplicate(self) -> socket.socket:
        """Duplicates the socket onto a new descriptor, which stays open when the owner closes the original.

        Use it only if the owner removes its descriptor from its epoll set before it closes it. Otherwise the set would
        still report events for a handler that is gone. Raises OSError if the descriptor is no longer this socket.
        """
        fd = os.dup(self.fd)
        try:
            self._check(fd)
            return socket.socket(-1, _BORROWED_TYPE, -1, fileno=fd)
        except OSError:
            os.close(fd)
            raise

    def is_open(self) -> bool:
        """Whether the descriptor is still this socket."""
        return _socket_inode(self.fd) == self.inode

    def _check(self, fd: int) -> None:
        if _socket_inode(fd) != self.inode:
            raise OSError(f"descriptor {self.fd} is no longer the socket with inode {self.inode}")

    def peer(self) -> Any:
        """The address that the socket is connected to; None if it is not connected."""
        try:
            with self.borrowed() as connected:
                return connected.getpeername()
        except OSError:
            return None


class GlooLoop(NamedTuple):
    """The event loop of one Gloo group: an epoll descriptor, identified by the listener that it watches."""

    epoll_fd: int
    listener: Socket

    def connections(self) -> list[Socket]:
        """The watched sockets other than the listener; none if the loop has ended or its descriptor was reused."""
        watched = _watched(self.epoll_fd)
        if self.listener not in watched:
            return []
        return [s for s in watched if s != self.listener and s.is_open()]


class Creation:
    """The creation of a group of ``size`` ranks by the calling thread, or of a connection in the given ``loops``."""

    def __init__(self, size: int, loops: list[GlooLoop] | None = None) -> None:
        self.size = size
        self.thread = threading.get_ident()
        self._before = frozenset(s.inode for s in (open_sockets() if loops is None else ()))
        self._born: frozenset[int] | None = None
        self._loops = loops

    def end(self) -> None:
        """Note the end of the creation, so that later sockets don't count for it.

        The event loops are looked up later. That takes a millisecond, and the ranks wait for the group.
        """
        if self._loops is None:
            self._born = frozenset(s.inode for s in open_sockets()) - self._before

    def loops(self) -> list[GlooLoop]:
        """The event loops that have appeared since the creation began."""
        if self._loops is not None:
            return self._loops
        try:
            found = list(_gloo_loops())
        except OSError:
            # There is no free descriptor to look with. ``NativeBlock`` finds a thread that stays blocked.
            return []
        if self._born is None:
            return [loop for loop in found if loop.listener.inode not in self._before]
        self._loops = [loop for loop in found if loop.listener.inode in self._born]
        return self._loops


class GroupWatch:
    """Notices every process group that is created, in any thread.

    ``begins`` is called before each creation, and may raise to refuse it. ``ends`` is called after each creation, also
    if it failed or was refused. An interrupt of the thread can come between the end of a creation and ``ends``.
    """

    _installed: ClassVar[list[GroupWatch]] = []

    def __init__(self, begins: Callable[[Creation], None], ends: Callable[[Creation, Any], None]) -> None:
        self._begins = begins
        self._ends = ends
        self._undo: list[Undo] = []

    def install(self) -> None:
        """Hook torch's constructors of process groups. Raises RuntimeError if they are hooked already."""
        import torch.distributed.distributed_c10d as c10d

        if self._undo:
            raise RuntimeError("the process group hook is installed already: call uninstall() first")
        bind = inspect.signature(c10d._new_process_group_helper).bind
        self._hook(c10d, "_new_process_group_helper", lambda *a, **k: bind(*a, **k).arguments["group_size"])
        # Older versions can split only NCCL groups, which are found in torch's registry.
        if hasattr(c10d.ProcessGroup, "split_group"):
            self._hook(c10d.ProcessGroup, "split_group", lambda parent, ranks, *_, **__: len(ranks))
        self._installed.append(self)

    def uninstall(self) -> None:
        """Restore torch's own constructors. Existing groups are left alone."""
        if self in self._installed:
            self._installed.remove(self)
        while self._undo:
            self._undo.pop()()

    @classmethod
    @contextmanager
    def connecting(cls, size: int, loops: list[GlooLoop]) -> Iterator[None]:
        """Has a block count as a creation, because Gloo waits in it for a peer that connects on first use."""
        creation = Creation(size, loops)
        with ExitStack() as stack:
            for watch in list(cls._installed):
                stack.callback(watch._ends, creation, None)
                watch._begins(creation)
            yield

    def _hook(self, owner: Any, name: str, size: Callable[..., int]) -> None:
        original = getattr(owner, name)

        def create(*args: Any, **kwargs: Any) -> Any:
            creation = Creation(size(*args, **kwargs))
            made: Any = None
            try:
                self._begins(creation)
                made = original(*args, **kwargs)
                return made
            finally:
                # torch's helper returns the group together with its store.
                self._ends(creation, made[0] if isinstance(made, tuple) else made)

        self._undo.append(patch(owner, name, create))


def open_sockets() -> list[Socket]:
    """All open sockets of this process."""
    found = []
    for name in os.listdir("/proc/self/fd"):
        inode = _socket_inode(int(name))
        if inode is not None:
            found.append(Socket(int(name), inode))
    return found


def _socket_inode(fd: int) -> int | None:
    try:
        status = os.fstat(fd)
    except OSError:
        return None
    return status.st_ino if stat.S_ISSOCK(status.st_mode) else None


def _watched(epoll_fd: int) -> list[Socket]:
    try:
        with open(f"/proc/self/fdinfo/{epoll_fd}") as info:
            return [Socket(int(fd), int(inode, 16)) for fd, inode in _WATCHED.findall(info.read())]
    except OSError:
        return []


def _gloo_loops() -> Iterator[GlooLoop]:
    for name in os.listdir("/proc/self/fd"):
        try:
            if os.readlink(f"/proc/self/fd/{name}") != "anon_inode:[eventpoll]":
                continue
        except OSError:
            continue
        listener = _gloo_listener(_watched(int(name)))
        if listener is not None:
            yield GlooLoop(int(name), listener)


def _gloo_listener(watched: list[Socket]) -> Socket | None:
    # A Gloo loop watches only pipes and TCP sockets, exactly one of them listening. asyncio, ZeroMQ and the server of a
    # TCPStore wake themselves by a Unix socket or an eventfd instead.
    listeners = []
    pipes = 0
    for member in watched:
        try:
            status = os.fstat(member.fd)
            if status.st_ino != member.inode:
                continue
            if stat.S_ISFIFO(status.st_mode):
                pipes += 1
            elif not stat.S_ISSOCK(status.st_mode):
                return None
            else:
                with member.borrowed() as connected:
                    if connected.family not in (socket.AF_INET, socket.AF_INET6):
                        return None
                    if connected.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
                        listeners.append(member)
        except OSError:
            continue  # closed since the list was read
    return listeners[0] if pipes and len(listeners) == 1 else None
