"""The TCPStore client that is connected in advance."""

from __future__ import annotations

import socket
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from seamark._protocol.messages import StoreAddress
from seamark._replicas.process_group import GroupUnavailable, ReconfigurableGroup
from seamark._worker.errors.error_report import is_communication_error
from seamark.inprocess.exceptions import StoreUnreachableError
from seamark.inprocess.spare_store import SpareStore
from support.descriptors import descriptors
from support.standalone import wait_for

LONG = 120.0
"""Seconds; more than a test may take: who waits for so long fails it."""


@pytest.fixture
def listener() -> Iterator[socket.socket]:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield listener


@pytest.fixture
def silent(listener: socket.socket) -> StoreAddress:
    """A store whose host was cut off: connections stand, and nobody answers."""
    return StoreAddress("127.0.0.1", listener.getsockname()[1], "before")


def clients() -> list[str]:
    return [thread.name for thread in threading.enumerate() if thread.name.startswith("seamark-store")]


def test_a_refused_connection_raises_a_one_line_error() -> None:
    with socket.socket() as taken:
        # Bound and not listening: whoever connects is refused, and nobody else gets the port.
        taken.bind(("127.0.0.1", 0))
        address = StoreAddress("127.0.0.1", taken.getsockname()[1])
        spare = SpareStore(0.5)
        with pytest.raises(
            StoreUnreachableError, match=f"TCPStore does not answer on 127.0.0.1:{address.port}"
        ) as error:
            spare.take(address)
        spare.close()
    assert "\n" not in str(error.value)
    assert is_communication_error(error.value), "somebody else's end is the cause"


def test_connecting_to_a_silent_store_times_out(silent: StoreAddress) -> None:
    spare = SpareStore(0.5)
    with pytest.raises(StoreUnreachableError, match=f"127.0.0.1:{silent.port}: no answer within 0.5 s"):
        spare.take(silent)
    spare.close()
    assert not clients()


def test_a_spare_client_of_a_dead_store_does_not_delay_the_connection_to_a_new_store(silent: StoreAddress) -> None:
    from torch.distributed import TCPStore

    server = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    spare = SpareStore(2.0)
    spare.prepare(silent)
    wait_for("its connection", clients)
    client, connection = spare.take(StoreAddress("127.0.0.1", server.port, "after"))
    client.set("key", "value")
    assert connection.peer()[1] == server.port
    spare.close()
    assert not clients()


def test_the_end_of_an_iteration_ends_the_wait_for_a_store(silent: StoreAddress) -> None:
    spare = SpareStore(LONG)
    failed: list[BaseException] = []

    def take() -> None:
        try:
            spare.take(silent)
        except StoreUnreachableError as error:
            failed.append(error)

    thread = threading.Thread(target=take)
    thread.start()
    wait_for("its connection", clients)
    wait_for("its end", lambda: spare.free() or not thread.is_alive())
    assert failed
    with pytest.raises(StoreUnreachableError):
        spare.take(silent, unwanted=lambda: True)


def test_running_out_of_file_descriptors_raises_a_store_error_and_a_later_attempt_works() -> None:
    from torch.distributed import TCPStore

    server = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    address = StoreAddress("127.0.0.1", server.port)
    spare = SpareStore(LONG)
    with descriptors(0):
        spare.prepare(address)
        with pytest.raises(StoreUnreachableError, match="Too many open files"):
            spare.take(address)
    assert spare.take(address)[0].num_keys() >= 0
    spare.close()


def test_the_end_of_an_iteration_ends_the_wait_while_an_old_spare_client_still_connects(
    listener: socket.socket, silent: StoreAddress
) -> None:
    """That spare goes on connecting to the same port: neither it nor its end disturbs another."""
    from torch.distributed import TCPStore

    spare = SpareStore(LONG)
    before = len(clients())
    spare.prepare(silent)
    wait_for("its connection", lambda: len(clients()) > before)
    failed: list[BaseException] = []

    def take() -> None:
        try:
            spare.take(StoreAddress(silent.host, silent.port, "anew"))
        except StoreUnreachableError as error:
            failed.append(error)

    thread = threading.Thread(target=take)
    thread.start()
    wait_for("its end", lambda: spare.free() or not thread.is_alive(), 30.0)
    assert failed
    listener.close()
    server = TCPStore(silent.host, silent.port, is_master=True, wait_for_workers=False)
    client, connection = spare.take(StoreAddress(silent.host, silent.port, "after"))
    spare.close()
    client.set("key", "value")
    assert client.get("key") == b"value"
    assert connection.peer()[1] == server.port


def test_a_group_across_replicas_does_not_wait_for_a_silent_store(silent: StoreAddress) -> None:
    group = ReconfigurableGroup()
    failed: list[BaseException] = []
    gone = threading.Event()

    def configure() -> None:
        try:
            group.configure(f"127.0.0.1:{silent.port}", "one", 0, 2, LONG, gone.is_set)
        except GroupUnavailable as error:
            failed.append(error)

    thread = threading.Thread(target=configure)
    thread.start()
    wait_for("its connection", clients)
    gone.set()
    wait_for("its end", lambda: group.cut() or not thread.is_alive())
    assert failed
    group.close()


def test_a_group_across_replicas_leaves_no_client_that_connects_to_a_dead_store() -> None:
    before = len(clients())
    looked, lost = threading.Event(), threading.Event()
    group = ReconfigurableGroup()

    def gone() -> bool:
        looked.set()
        return lost.is_set()

    with socket.socket() as taken, ThreadPoolExecutor(1) as threads:
        taken.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        configured = threads.submit(group.configure, address, "one", 0, 2, LONG, gone)
        assert looked.wait(LONG)
        lost.set()
        group.cut()
        with pytest.raises(GroupUnavailable, match="a replica group was lost"):
            configured.result()
        group.close()
        assert len(clients()) <= before
