"""Frees a thread that is blocked in torch.distributed because a peer is dead or silent, and cleans up after it.

Gloo has no abort that wakes a collective, but a closed connection does. So another thread shuts down the connections of
the process groups, and the one to the store in which their ranks meet. ``communicators.py`` aborts the collectives on
GPUs.
"""

from __future__ import annotations

import inspect
import socket
import struct
import sys
import threading
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack, nullcontext
from typing import Any

from seamark._torch import communicators, nccl
from seamark._torch.gloo_sockets import Creation, GlooLoop, GroupWatch, Socket

_FIRST_POLL_INTERVAL = 0.001
_LAST_POLL_INTERVAL = 0.02
_CALL_TIMEOUT = 1.0
_DROP_TIMEOUT = 2.0


class IterationAborted(RuntimeError):
    """A process group or store client was requested between ``cut()`` and ``release()``."""


class ProcessGroups:
    """The process groups and store clients of one wrapper: cuts their connections, and destroys them.

    ``cut()`` can be called from any thread except the one to free; everything else from any thread.

    Args:
        uninterrupted: a context in which the calling thread gets no ``RestartInterrupt``, because one that arrives
            while the thread takes a lock would leave it locked.
    """

    def __init__(self, uninterrupted: Callable[[], AbstractContextManager[None]] = nullcontext) -> None:
        self._uninterrupted = uninterrupted
        self._changed = threading.Condition()
        self._aborted = False
        self._under_way: list[Creation] = []
        self._ended: list[Creation] = []
        self._store_sockets: list[Socket] = []
        self._cut_in_creation: set[Socket] = set()
        """Connections and listeners of groups that were cut while they were being created."""
        self._duplicates: list[socket.socket] = []
        self._made: list[Any] = []
        self._given_up: list[Any] = []
        """Groups of the last iteration, which are destroyed when there is time for it."""
        self._given_up_nccl: list[Any] = []
        self._dropping: list[threading.Thread] = []
        self.ready_at: float | None = None
        """The monotonic time at which the last group was successfully created; None before that."""
        self._watch = GroupWatch(begins=self._begins, ends=self._ends)
        self._hooks = ExitStack()

    @property
    def is_creating(self) -> bool:
        """Whether a group is being created."""
        return bool(self._under_way)

    def install(self) -> None:
        """Track every group created from now on; older groups are never cut. Raises RuntimeError if installed."""
        self._watch.install()
        self._hooks.enter_context(communicators.interruptible(lambda: self._aborted))

    def uninstall(self) -> None:
        """Stop tracking new groups, and wait briefly for the groups that are being destroyed.

        If the interpreter ends while a thread is in Gloo's destructor, the process aborts.
        """
        self._watch.uninstall()
        self._hooks.close()
        self.settle()
        deadline = time.monotonic() + _DROP_TIMEOUT
        for dropping in self._dropping:
            dropping.join(max(0.0, deadline - time.monotonic()))
        self._dropping.clear()

    def adopt(self, client: Any, connection: Socket) -> Any:
        """Return the ``TCPStore`` client of a ``StoreConnection``; ``cut()`` will cut its connection from now on.

        Raises IterationAborted after ``cut()``.
        """
        with self._changed:
            self._refuse_when_aborted()
            self._store_sockets.append(connection)
        return client

    def settle(self) -> None:
        """Find the sockets to cut at the next fault, and destroy old groups. It can wait until the ranks train."""
        with self._changed:
            ended = list(self._ended)
            given_up, self._given_up = self._given_up, []
        for creation in ended:
            creation.loops()
        self._drop(given_up)

    def cut(self, patience: float = 0.5) -> int:
        """Unblock all threads waiting on the groups or the store, and refuse new groups until ``release()``.

        A thread that creates a group keeps opening connections. So if a creation is running, this looks again until it
        has returned, for ``patience`` seconds at most; you can call it again. Returns the number of connections cut.
        """
        with self._changed:
            self._aborted = True
        deadline = time.monotonic() + patience
        pause = _FIRST_POLL_INTERVAL
        count = self._cut_known()
        while True:
            with self._changed:
                creations = list(self._under_way)
            for creation in creations:
                for loop in creation.loops():
                    count += cut_growing(loop, creation.size, self._cut_in_creation, self._end_reading)
            remaining = deadline - time.monotonic()
            if not creations or remaining <= 0:
                return count
            with self._changed:
                self._changed.wait(min(pause, remaining))
            pause = min(2 * pause, _LAST_POLL_INTERVAL)

    def release(self) -> None:
        """Destroy the groups and forget their sockets, so that a new iteration can begin.

        The main thread calls this after it was freed. A group keeps its thread and sockets while something refers to
        it, such as a model in DistributedDataParallel or a traceback. The main thread must not drop the last reference
        (see ``_drop``), so one is kept until ``settle``, ``drop_nccl_groups`` or the next call.
        """
        with_nccl = nccl.groups()
        c10d: Any = sys.modules.get("torch.distributed.distributed_c10d")
        if c10d is not None:
            _forget_groups(c10d)
            _unwrap_excepthook(c10d)
        with self._changed:
            self._under_way = [other for other in self._under_way if other.thread != threading.get_ident()]
            self._ended.clear()
            self._store_sockets.clear()
            self._cut_in_creation.clear()
            made, self._made = self._made, []
            given_up, self._given_up = self._given_up, [group for group in made if group not in with_nccl]
            self._given_up_nccl += with_nccl
            self._aborted = False
        self._drop(given_up)

    def drop_nccl_groups(self) -> None:
        """Destroy the released groups of NCCL now, because they may hold memory that the next iteration needs."""
        with self._changed:
            given_up, self._given_up_nccl = self._given_up_nccl, []
        if dropping := self._drop(given_up):
            dropping.join(_DROP_TIMEOUT)

    def close_old_connections(self) -> None:
        """Close the connections of earlier iterations, once every rank has left them.

        Before that, a peer in the old iteration may still be sending. Its connection would break, and Gloo forgets such
        a send (see ``end_reading``).
        """
        with self._changed:
            duplicates, self._duplicates = self._duplicates, []
        for connection in duplicates:
            connection.close()

    def _drop(self, groups: list[Any]) -> threading.Thread | None:
        """Destroy groups on another thread: Gloo's destructor joins threads and may never return (``end_reading``)."""
        if not groups:
            return None
        dropping = threading.Thread(target=groups.clear, name="seamark-drop-groups", daemon=True)
        dropping.start()
        with self._changed:
            self._dropping = [thread for thread in self._dropping if thread.is_alive()] + [dropping]
        return dropping

    def _refuse_when_aborted(self) -> None:
        if self._aborted:
            raise IterationAborted(
                "this iteration was aborted: no new process group or store client before the restart"
            )

    def _begins(self, creation: Creation) -> None:
        with self._uninterrupted(), self._changed:
            self._refuse_when_aborted()
            self._under_way.append(creation)

    def _ends(self, creation: Creation, made: Any) -> None:
        with self._uninterrupted():
            creation.end()
            with self._changed:
                if creation in self._under_way:
                    self._under_way.remove(creation)
                self._ended.append(creation)
                destroyed: list[Any] = []
                if made is not None:
                    self.ready_at = time.monotonic()
                    if not sys.modules["torch.distributed"].is_initialized():
                        # This is a new default group, so the function has destroyed all earlier groups.
                        destroyed, self._made = self._made, []
                self._made.append(made)
                aborted = self._aborted
                self._changed.notify_all()
            self._drop(destroyed)
            if aborted:
                self._cut_known()

    def _cut_known(self) -> int:
        with self._changed:
            loops = [loop for creation in self._ended for loop in creation.loops()]
            groups = [connection for loop in loops for connection in loop.connections()]
            stores = list(self._store_sockets)
        return sum(map(self._end_reading, groups)) + sum(map(shut_down, stores))

    def _end_reading(self, connection: Socket) -> bool:
        duplicate = end_reading(connection)
        if duplicate is None:
            return False
        with self._changed:
            self._duplicates.append(duplicate)
        return True


def end_reading(connection: Socket) -> socket.socket | None:
    """End a connection for this process's Gloo, but not for the peer, until the returned duplicate is closed.

    Gloo forgets a send that fails because its connection has broken: the collective then waits until the group's
    timeout (gloo/transport/tcp/pair.cc: ``signalException`` wakes the receives, and the sends that have not begun). So
    the connection is not broken. Writing stays possible, and the duplicate keeps the connection open for the peer when
    Gloo closes its own descriptor. This also protects a peer that is still creating the group: Gloo in older versions
    of torch ends its process (std::terminate) if a connection is reset before it is ready. Returns None if the
    connection is gone.
    """
    try:
        duplicate = connection.duplicate()
    except OSError:
        return None
    try:
        duplicate.shutdown(socket.SHUT_RD)
    except OSError:
        duplicate.close()
        return None
    return duplicate


def cut_growing(loop: GlooLoop, size: int, cut: set[Socket], end: Callable[[Socket], bool]) -> int:
    """Cut the new connections of a group that is being created, and end its waiting for peers.

    ``cut`` has the sockets that were cut before, and ``end`` cuts a connection.
    """
    count = 0
    for connection in loop.connections():
        if connection not in cut and end(connection):
            cut.add(connection)
            count += 1
    if loop.listener not in cut:
        cut.add(loop.listener)
        call_as_every_peer(loop.listener, size)
    return count


def shut_down(connection: Socket) -> bool:
    # Don't close the descriptor, which belongs to its owner. A socket that is gone or not connected needs no cutting.
    try:
        with connection.borrowed() as borrowed:
            borrowed.shutdown(socket.SHUT_RDWR)
    except OSError:
        return False
    return True


def call_as_every_peer(listener: Socket, size: int) -> None:
    """Connect to a Gloo listener in place of each of ``size`` ranks, and close the connection.

    While a group is created, a rank waits for its peers to connect, for up to five times the group's timeout
    (gloo/transport/tcp/pair.h, ``waitUntil``), and only a connection wakes it. A peer identifies itself by the number
    of the pair, eight bytes in native order (gloo/transport/tcp/listener.cc).
    """
    try:
        with listener.borrowed() as borrowed:
            family, address = borrowed.family, borrowed.getsockname()
        for pair in range(size):
            with socket.socket(family, socket.SOCK_STREAM) as call:
                call.settimeout(_CALL_TIMEOUT)
                call.connect(address)
                call.sendall(struct.pack("=q", pair))
    except OSError:
        return


def _forget_groups(c10d: Any) -> None:
    """Destroy the groups, and remove half-initialised ones from torch's registries.

    NCCL's groups are aborted already. Destroying them would wait for torch's watchdog, which may sleep for a minute.

    The names and the count of groups are reset, because ranks that failed at different places must give the same names
    to the same groups in the next iteration.
    """
    world = c10d._world
    if c10d.is_initialized() and world.default_pg in world.pg_map and not nccl.groups():
        c10d.destroy_process_group()
        return
    c10d._update_default_pg(None)
    for registry in (
        world.pg_map,
        world.pg_names,
        world.pg_group_ranks,
        world.pg_backend_config,
        world.pg_to_tag,
        world.tags_to_pg,
        world.pg_coalesce_state,
    ):
        registry.clear()
    c10d._unregister_all_process_groups()
    world.group_count = 0


def _unwrap_excepthook(c10d: Any) -> None:
    # Every init_process_group wraps sys.excepthook once more, and nothing unwraps it.
    while getattr(sys.excepthook, "__module__", None) == c10d.__name__:
        sys.excepthook = inspect.getclosurevars(sys.excepthook).nonlocals["old_hook"]
