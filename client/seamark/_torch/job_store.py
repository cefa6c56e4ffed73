"""Finds a store that all ranks share, and connects further clients to it, for threads that sleep in it."""

from __future__ import annotations

import contextlib
import functools
import ipaddress
import os
import time
from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any, NamedTuple

import torch.distributed as dist

from seamark._base.environment import STORE
from seamark._torch.group import default_store, gather, own_rank
from seamark._torch.resolver import no_names

CONNECT_TIMEOUT, TIMEOUT = timedelta(seconds=10), timedelta(seconds=60)
POLL_EVERY = 0.25
"""The seconds between two looks into a store that can't wake a client. torch's own wait reads a file every 10 ms."""


class _PolledStore:
    """A store other than a TCPStore. All threads share it, because `wait` does not block it."""

    def __init__(self, store: Any) -> None:
        self._store = store

    def __getattr__(self, name: str) -> Any:
        return getattr(self._store, name)

    def wait(self, keys: Sequence[str], timeout: timedelta) -> None:
        while not self._store.check(keys):
            time.sleep(POLL_EVERY)


class SharedStore(NamedTuple):
    """A store that all ranks reach.

    Attributes:
        connect: returns a new client without a key prefix, or raises a RuntimeError if the store can't be reached.
        is_own: whether the store may end with this process's group, because no launcher provides it.
    """

    connect: Callable[[], Any]
    is_own: bool


def shared_store() -> SharedStore:
    """Returns the job's store, which outlives the ranks, or else that of the default process group. Collective."""
    address, *others = set(gather(os.environ.get(STORE, "")))
    if address and not others:
        host, _, port = address.rpartition(":")
        return SharedStore(functools.partial(_connect, host, int(port)), is_own=False)
    store = default_store()
    while isinstance(store, dist.PrefixStore):
        store = store.underlying_store
    if not isinstance(store, dist.TCPStore):
        return SharedStore(functools.partial(_PolledStore, store), is_own=False)
    is_own = own_rank() == 0 and os.environ.get("TORCHELASTIC_USE_AGENT_STORE") != "True"
    return SharedStore(functools.partial(_connect, store.host, store.port), is_own)


def all_hosts_agree(key: str, number: int, hosts: int) -> bool:
    """Whether all ``hosts`` call this with the same ``number`` in time, and that is not 0. All get the same answer.

    Raises:
        RuntimeError: the job's store can't be reached.
    """
    host, _, port = os.environ[STORE].rpartition(":")
    store = _connect(host, int(port))
    verdict = f"{key}/verdict"
    is_same = number > 0 and store.compare_set(f"{key}/number", "", str(number)) == b"%d" % number
    if is_same and store.add(f"{key}/hosts", 1) < hosts:
        is_same = False
        with contextlib.suppress(RuntimeError):
            store.wait([verdict], TIMEOUT)
    return bool(store.compare_set(verdict, "", "yes" if is_same else "no") == b"yes")


def _connect(host: str, port: int) -> Any:
    try:
        with no_names() if _is_address(host) else contextlib.nullcontext():
            store = dist.TCPStore(host, port, is_master=False, timeout=CONNECT_TIMEOUT, wait_for_workers=False)
    except OSError as error:
        raise RuntimeError(f"can't connect to the store: {error}") from error
    store.set_timeout(TIMEOUT)
    return store


def _is_address(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True
