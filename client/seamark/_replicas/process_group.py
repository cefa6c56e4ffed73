"""A process group across replica groups, which is replaced at every quorum and can be aborted from any thread.

It is not in torch's registries, so it does not interfere with the process groups of the training script.
"""

from __future__ import annotations

import os
import socket
import threading
import time
from collections.abc import Callable
from datetime import timedelta
from typing import Any, Literal

import torch
import torch.distributed as dist

from seamark._torch import communicators, nccl
from seamark._torch.aborts import cut_growing, end_reading, shut_down
from seamark._torch.distributed import nccl_options
from seamark._torch.gloo_sockets import Creation, GlooLoop, Socket
from seamark._torch.resolver import no_name_server
from seamark._torch.store_client import StoreConnection

Backend = Literal["gloo", "nccl"]
DROP_TIMEOUT = 5.0
"""Seconds that ``close`` waits for the destructor of a group, which joins threads."""


CREATION_PATIENCE = 0.5
"""Seconds to keep shutting down the connections of a group that is being created, in order to abort it.

If that fails, the creation ends at its own timeout.
"""
POLL_INTERVAL = 0.002
CALL_TIMEOUT = 1.0
"""Seconds that the store's host has to accept a connection, before the next attempt."""
CALL_AGAIN = 0.02


class GroupUnavailable(RuntimeError):
    """Raised when there is no process group, because none was created yet or it was aborted."""


class _NcclGroup:
    """An NCCL backend that is created at the first allreduce, because only the tensor identifies the device."""

    def __init__(self, store: Any, rank: int, size: int, timeout: timedelta) -> None:
        self.backend: Any = None
        self._arguments = (store, rank, size, nccl_options(timeout))

    def connect(self, device: torch.device) -> None:
        # A constructor that takes a device makes the communicator. Without one it would guess the GPU from the rank.
        named = {"device_id": device} if "device_id" in str(dist.ProcessGroupNCCL.__init__.__doc__) else {}
        backend = dist.ProcessGroupNCCL(*self._arguments, **named)
        backend.eager_connect_single_device(device)
        self.backend = backend

    def allreduce(self, tensors: list[torch.Tensor], options: Any) -> Any:
        return self.backend.allreduce(tensors, options)

    def abort(self) -> None:
        if self.backend is not None:
            self.backend.abort()


class ReconfigurableGroup:
    """The process group of one rank across all replica groups.

    Args:
        backend: ``"gloo"`` or ``"nccl"``.
        timeout: of its collectives, in seconds.
    """

    def __init__(self, backend: Backend = "gloo", timeout: float = 60.0) -> None:
        self.backend = backend
        if backend == "nccl":
            os.environ.update(nccl.settings(os.environ))
        self._timeout = timedelta(seconds=timeout)
        self._lock = threading.Lock()
        self._group: Any = None
        self._loops: list[GlooLoop] = []
        self._duplicates: list[socket.socket] = []
        self._dropping: list[threading.Thread] = []
        self._connecting: StoreConnection | None = None
        self._under_way: tuple[Creation, Socket] | None = None
        self._was_cut = False
        self.size = 0
        """The number of ranks; 0 without a group."""

    def configure(
        self, store_address: str, prefix: str, rank: int, size: int, timeout: float, gone: Callable[[], bool] = bool
    ) -> None:
        """Replace the group. All its ranks have to call this with the same store and prefix.

        Args:
            store_address: the address of a TCPStore, ``HOST:PORT``.
            prefix: the prefix of the group's keys, which no other group uses.
            rank, size: of this process in the new group.
            timeout: seconds to reach the store's host, and to be answered by the store.
            gone: returns whether one of the ranks was lost. This covers a ``cut`` that came before the creation
                started.

        Raises:
            GroupUnavailable: the group was aborted meanwhile, or a rank was lost.
            torch.distributed.DistError: the store or a peer could not be reached.
        """
        self.cut()
        host, _, port = store_address.rpartition(":")
        client, connection = self._connected(host, int(port), timeout, gone)
        creation = Creation(size)
        with self._lock:
            self._under_way = (creation, connection)
            self._was_cut = gone()
        group: Any = None
        duplicates: list[socket.socket] = []
        try:
            if not self._was_cut:
                with no_name_server():
                    group = self._make(dist.PrefixStore(prefix, client), rank, size)
        except RuntimeError:
            if not self._was_cut:
                raise
        finally:
            loops = creation.loops() if self.backend == "gloo" else []
            with self._lock:
                self._under_way = None
                cut = self._was_cut
                self._group, self._loops, self.size = group, loops, size
                if not cut:
                    duplicates, self._duplicates = self._duplicates, []
            if cut:
                self.cut()
        if cut:
            raise GroupUnavailable("a replica group was lost while the process group was created")
        # Every rank has left the last group, so no send can break any more (see end_reading).
        for duplicate in duplicates:
            duplicate.close()

    def _connected(self, host: str, port: int, timeout: float, gone: Callable[[], bool]) -> tuple[Any, Socket]:
        _wait_for_listener(host, port, timeout, gone)
        connecting = StoreConnection(host, port, timeout)
        with self._lock:
            self._connecting = connecting
        try:
            if gone():
                connecting.give_up()
            return connecting.client()
        except RuntimeError:
            if gone():
                raise GroupUnavailable("a replica group was lost while connecting to the store") from None
            raise
        finally:
            with self._lock:
                self._connecting = None

    def _make(self, store: Any, rank: int, size: int) -> Any:
        if self.backend == "nccl":
            return _NcclGroup(store, rank, size, self._timeout)
        return dist.ProcessGroupGloo(store, rank, size, self._timeout)

    def allreduce(self, tensor: torch.Tensor, op: Any = None) -> Any:
        """Start an allreduce of a tensor in place (SUM by default), and return torch's work object.

        Raises a RuntimeError if there is no group, or if it is aborted before all ranks have reached its first
        allreduce.
        """
        group = self._now()
        if self.backend == "nccl" and group.backend is None:
            self._make_communicator(group, tensor.device)
        options = dist.AllreduceOptions()
        options.reduceOp = dist.ReduceOp.SUM if op is None else op
        return group.allreduce([tensor], options)

    def _make_communicator(self, group: Any, device: torch.device) -> None:
        """Creates the NCCL communicator eagerly, in a way that can be cancelled.

        NCCL would otherwise create it in the first allreduce, and wait there forever for a lost rank.
        """
        deadline = time.monotonic() + self._timeout.total_seconds()

        def given_up() -> bool:
            if time.monotonic() > deadline:
                self.cut()
            return self._group is not group

        communicators.connect(group, device, lambda: group.connect(device), given_up)

    def _now(self) -> Any:
        group = self._group
        if group is None and self._was_cut:
            raise GroupUnavailable("the process group across replicas was cut: the next quorum makes a new one")
        if group is None:
            raise GroupUnavailable("there is no process group across replicas: start a quorum first")
        return group

    def cut(self) -> None:
        """Aborts and drops the group, unblocking all threads that wait in it. Thread-safe and idempotent."""
        with self._lock:
            group, self._group = self._group, None
            loops, self._loops = self._loops, []
            self.size = 0
            self._was_cut = True
            connecting = self._connecting
        if connecting is not None:
            connecting.give_up()
        if group is None:
            self._cut_creation()
            return
        if self.backend == "nccl":
            communicators.abort([group])
            return
        for loop in loops:
            for connection in loop.connections():
                self._end_reading(connection)
        # Gloo's destructor joins threads, which can take long: run it on another thread.
        dropped = [group]
        del group
        thread = threading.Thread(target=dropped.clear, name="seamark-drop-group", daemon=True)
        thread.start()
        with self._lock:
            self._dropping = [running for running in self._dropping if running.is_alive()] + [thread]

    def _cut_creation(self) -> None:
        """Free the thread that creates a group, whether it waits for the store, on a connection, or for a peer."""
        seen: set[Socket] = set()
        until = time.monotonic() + CREATION_PATIENCE
        while time.monotonic() < until:
            with self._lock:
                if self._under_way is None:
                    return
                creation, connection = self._under_way
            shut_down(connection)
            for loop in creation.loops():
                cut_growing(loop, creation.size, seen, self._end_reading)
            time.sleep(POLL_INTERVAL)

    def _end_reading(self, connection: Socket) -> bool:
        duplicate = end_reading(connection)
        if duplicate is None:
            return False
        with self._lock:
            self._duplicates.append(duplicate)
        return True

    def close(self) -> None:
        """Drop the group and close all connections."""
        self.cut()
        with self._lock:
            duplicates, self._duplicates = self._duplicates, []
        for duplicate in duplicates:
            duplicate.close()
        # If the interpreter ends while a thread is in Gloo's destructor, the process aborts (std::terminate, 134).
        for thread in self._dropping:
            thread.join(DROP_TIMEOUT)
        if self.backend == "nccl":
            communicators.abort([], DROP_TIMEOUT)


def _wait_for_listener(host: str, port: int, timeout: float, gone: Callable[[], bool]) -> None:
    """Wait until the store accepts connections. torch itself would retry until its timeout, needed or not.

    Raises a GroupUnavailable after the timeout, or if a rank was lost.
    """
    until = time.monotonic() + timeout
    while not gone():
        try:
            socket.create_connection((host, port), CALL_TIMEOUT).close()
            return
        except OSError as error:
            if time.monotonic() >= until:
                raise GroupUnavailable(f"the store at {host}:{port} could not be reached: {error}") from None
        time.sleep(CALL_AGAIN)
    raise GroupUnavailable("a replica group was lost before connecting to the store")
