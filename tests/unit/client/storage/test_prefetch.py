"""What a host fetches before the restore: from where, from whom, and with how much memory."""

import contextlib
import os
import random
import socket
import threading

import pytest
import torch
import torch.distributed as dist

from seamark._base.job_settings import JOB_SECRET
from seamark._base.proofs import DIGEST_BYTES
from seamark._checkpoint_files.streams import Streaming
from seamark._objects.archive import Archive
from seamark._objects.chunks import CHUNK_BYTES
from seamark._objects.mount import Mount
from seamark._state.checksums import hash_bytes
from seamark._state.schema import Content
from seamark._storage.disk import snapshot_files
from seamark._storage.memory.description import ELSEWHERE, Description, Entry
from seamark._storage.memory.retention import Version
from seamark._storage.prefetch import neighbours
from seamark._storage.prefetch.arrived import prefetched, using_cache
from seamark._storage.prefetch.cache import Cache, room_for_cache
from seamark._storage.prefetch.neighbours import NeighbourSource, Offer, exchange_offers, serve, snapshots_in
from seamark._storage.prefetch.order import PrefetchOrder
from seamark._storage.prefetch.program import make_plan
from seamark._worker.host.host_memory import HostMemory

OLD = Version(10, "a" * 16, 2)
NEW = Version(20, "a" * 16, 2)
SECOND_HOST = PrefetchOrder("job/1/1", host=1, hosts=2)


def content(data):
    return Content(len(data), hash_bytes(data))


def snapshot(version, rank, stored, elsewhere=()):
    """Returns the description and the data of a snapshot whose tensors have these bytes."""
    offsets = [sum(map(len, stored[:number])) for number in range(len(stored))]
    entry = Entry(b"", [*map(content, (*stored, *elsewhere))], offsets + [ELSEWHERE] * len(elsewhere))
    data = b"".join(stored)
    return Description(version, rank, (), {"model": entry}, len(data), len(data), len(data)), data


def fetched(plan):
    found = set()
    for source, offsets in plan.items():
        for wanted, offset in sorted(offsets.items(), key=lambda item: item[1]):
            source.read(offset, memoryview(data := bytearray(wanted.size)))
            found.add(bytes(data))
    return found


@pytest.fixture
def memory():
    made = HostMemory.private()
    yield made
    os.close(made.area("any").fd)


@pytest.fixture
def hold(memory, monkeypatch):
    """Puts snapshots into the memory of a host, and returns its offer. Its server ends with the test."""
    monkeypatch.setenv(JOB_SECRET.name, "secret")
    listeners = []
    create_server = socket.create_server

    def create_and_note(*arguments, **named):
        listeners.append(create_server(*arguments, **named))
        return listeners[-1]

    def put(*snapshots):
        for number, (description, data) in enumerate(snapshots):
            area = memory.within("0").area(f"snapshot {description.rank} {number}")
            area.map(len(data))[:] = data
            area.write_header(description.encode())
        held = snapshots_in(memory)
        return Offer(0, serve("127.0.0.1", held), list(held))

    monkeypatch.setattr(socket, "create_server", create_and_note)
    yield put
    for listener in listeners:
        with contextlib.suppress(OSError):
            listener.shutdown(socket.SHUT_RDWR)


@pytest.mark.parametrize(
    ("host", "hosts", "world_size", "ranks"),
    [(0, 1, 4, [0, 1, 2, 3]), (1, 2, 16, [*range(8, 16)]), (2, 3, 3, [2]), (1, 2, 3, [1, 2]), (0, 4, 2, [0])],
)
def test_a_host_expects_its_even_part_of_the_ranks(host, hosts, world_size, ranks):
    assert list(PrefetchOrder("", host, hosts).ranks_among(world_size)) == ranks


@pytest.mark.parametrize(
    ("snapshots", "cached", "free", "setting", "conceded", "room"),
    [
        pytest.param(0, 0, 1000, None, None, 500, id="half of the free memory"),
        pytest.param(0, 400, 600, None, None, 500, id="as much while it fills"),
        pytest.param(0, 400, 200, None, None, 300, id="less once the script has grown"),
        pytest.param(200, 0, 800, None, None, 300, id="snapshots count"),
        pytest.param(0, 0, 1000, 100, None, 100, id="a small budget"),
        pytest.param(0, 0, 1000, 900, None, 500, id="a budget that fills the host"),
        pytest.param(0, 0, 1000, None, 0, 0, id="after a kill for memory"),
    ],
)
def test_the_cache_stays_within_the_budget_of_the_snapshots(snapshots, cached, free, setting, conceded, room):
    assert room_for_cache(snapshots << 20, cached << 20, free << 20, setting, conceded) == room << 20


def test_a_new_host_gets_the_newest_whole_version_with_its_replicated_tensors(hold):
    offer = hold(
        snapshot(OLD, 0, [b"old weights", b"old 0"]),
        snapshot(OLD, 1, [b"old 1"], elsewhere=[b"old weights"]),
        snapshot(NEW, 0, [b"new weights", b"new 0"]),
    )
    assert fetched(make_plan(SECOND_HOST, {}, [offer])) == {b"old weights", b"old 1"}


def test_a_survivor_fetches_nothing(hold, memory):
    offer = hold(snapshot(NEW, 0, [b"0"]), snapshot(NEW, 1, [b"1"]))
    assert make_plan(SECOND_HOST, snapshots_in(memory), [offer]) == {}


def store_on_loopback():
    listener = socket.create_server(("127.0.0.1", 0))
    port = listener.getsockname()[1]
    # Before torch 2.8, only the other server takes over a socket, as in a job.
    server = {"master_listen_fd": listener.detach(), "use_libuv": torch.__version__ >= (2, 8)}
    return dist.TCPStore("127.0.0.1", port, is_master=True, **server)


def test_the_hosts_find_each_other_in_a_real_store(hold, memory, monkeypatch):
    hold(snapshot(NEW, 0, [b"0"]), snapshot(NEW, 1, [b"1"]))
    store = store_on_loopback()
    monkeypatch.setenv("SEAMARK_STORE", f"127.0.0.1:{store.port}")
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    survivor = threading.Thread(target=exchange_offers, args=(SECOND_HOST._replace(host=0), snapshots_in(memory)))
    survivor.start()
    offers = exchange_offers(SECOND_HOST, {})
    survivor.join()
    assert fetched(make_plan(SECOND_HOST, {}, offers)) == {b"1"}


def test_a_peer_without_the_proof_gets_only_a_challenge_and_a_proof(hold):
    offer = hold(snapshot(NEW, 1, [b"weights"]))
    with socket.create_connection(offer.address) as connection, connection.makefile("rb") as answers:
        connection.sendall(bytes(3 * DIGEST_BYTES))
        assert len(answers.read()) == 3 * DIGEST_BYTES


def test_nothing_passes_a_relay(hold):
    offer = hold(snapshot(NEW, 1, [b"weights"]))

    def relay(listener):
        with listener, listener.accept()[0] as near, socket.create_connection(offer.address) as far:
            for size in (DIGEST_BYTES, 2 * DIGEST_BYTES):
                far.sendall(near.recv(size, socket.MSG_WAITALL))
                near.sendall(far.recv(size, socket.MSG_WAITALL))
            after_proofs.extend([near.recv(1), far.recv(1)])

    after_proofs = []
    listener = socket.create_server(("127.0.0.1", 0))
    thread = threading.Thread(target=relay, args=(listener,))
    address = listener.getsockname()
    thread.start()
    assert NeighbourSource(address, NEW, 1).describe() is None
    thread.join()
    assert after_proofs == [b"", b""]


def test_a_job_without_a_secret_exchanges_nothing(hold, monkeypatch):
    offer = hold(snapshot(NEW, 1, [b"weights"]))
    monkeypatch.delenv(JOB_SECRET.name)
    assert NeighbourSource(offer.address, NEW, 1).describe() is None


def write_in_folder(directory, description, data):
    folder = snapshot_files.folder_of(directory, description.version, snapshot_files.REGULAR)
    snapshot_files.write(folder, description, [data], Streaming())


def write_in_store(directory, description, data):
    archive = Archive(Mount(str(directory)))
    archive.take_over()
    step, attempt, ranks = description.version
    upload = archive.new_upload("step", step, attempt, f"rank-{description.rank}-share", ranks)
    archive.publish(upload, description.encode(), [data], kept=3)


@pytest.mark.parametrize("write", [write_in_folder, write_in_store])
@pytest.mark.parametrize("step", [None, OLD.step])
def test_without_snapshots_the_tensors_come_from_the_newest_whole_checkpoint(tmp_path, write, step):
    large = random.Random(0).randbytes(2 * CHUNK_BYTES + 5)
    write(tmp_path, *snapshot(OLD, 0, [b"old 0"]))
    write(tmp_path, *snapshot(OLD, 1, [b"old 1"]))
    write(tmp_path, *snapshot(NEW, 0, [b"new 0", b"weights"]))
    write(tmp_path, *snapshot(NEW, 1, [b"first", large, b"last"], elsewhere=[b"weights"]))
    write(tmp_path, *snapshot(NEW._replace(step=30), 1, [b"cut off"]))
    plan = make_plan(SECOND_HOST._replace(directory=str(tmp_path), step=step), {}, [])
    assert fetched(plan) == ({b"old 1"} if step else {b"first", large, b"last", b"weights"})


def test_a_restore_takes_only_the_tensors_that_have_arrived_intact(memory):
    tensors = [b"arrived", b"damaged", b"under way", b"of another state"]
    cache = Cache([*map(content, tensors)], memory)
    cache.publish()
    for data in tensors:
        cache.place_of(content(data))[:] = data.replace(b"damaged", b"DAMAGED")
        if data != b"under way":
            cache.mark(content(data))
    wanted = [*map(content, [*tensors[:3], b"not planned"])]
    with using_cache(memory):
        found = prefetched(wanted)
    assert [bytes(tensor.numpy()) for tensor in found.values()] == [b"arrived"]
    assert prefetched(wanted) == {}


def test_a_new_host_gets_the_parcels_that_it_wants_if_it_has_the_secret(hold, memory, monkeypatch):
    hold()
    store = store_on_loopback()
    monkeypatch.setenv("SEAMARK_STORE", f"127.0.0.1:{store.port}")
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    files = bytes(range(256)) * 40_000
    memory.area("parcel 1 0").write_header(b"of the survivor")
    memory.area("parcel 1 1").write_header(files)
    exchange_offers(SECOND_HOST._replace(host=0, hosts=1), {}, memory.areas(neighbours.PARCEL))
    assert neighbours.fetch_parcels(SECOND_HOST, "parcel 1 1".__eq__) == [files]
    monkeypatch.delenv(JOB_SECRET.name)
    assert neighbours.fetch_parcels(SECOND_HOST, bool) == []
