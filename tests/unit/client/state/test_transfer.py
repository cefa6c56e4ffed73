"""States on their way between ranks, which are threads here."""

import itertools
import threading
from concurrent.futures import ThreadPoolExecutor
from queue import Queue
from types import SimpleNamespace

import pytest
import torch

from seamark._state import transfer


def exchanged(monkeypatch: pytest.MonkeyPatch, routes: list[tuple[int, int]], on_the_way=torch.clone) -> list[dict]:
    """What each of three ranks receives. A state is a tensor with its route."""
    own, done = threading.local(), SimpleNamespace(wait=bool)
    queues = {route: Queue() for route in itertools.permutations(range(3), 2)}

    def send(tensor, to, group):
        queues[own.rank, to].put(tensor.clone())
        return done

    def receive(into, source, group):
        into.copy_(queues[source, own.rank].get(timeout=30.0))
        return done

    def send_message(tensor, to, group):
        return send(on_the_way(tensor), to, group)

    def run(rank: int) -> dict:
        own.rank = rank
        received = transfer.exchange(iter(routes), lambda target: torch.tensor([rank, target]))
        return {source: state.tolist() for source, state in received.items()}

    monkeypatch.setattr(transfer, "dist", SimpleNamespace(send=send, isend=send_message, recv=receive, irecv=receive))
    monkeypatch.setattr(transfer, "own_rank", lambda: own.rank)
    monkeypatch.setattr(transfer, "host_group", lambda: None)
    monkeypatch.setattr(transfer, "connect", lambda peers: None)
    with ThreadPoolExecutor(3) as pool:
        return list(pool.map(run, range(3)))


def test_each_target_gets_its_states_by_source(monkeypatch: pytest.MonkeyPatch) -> None:
    assert exchanged(monkeypatch, [(0, 1), (1, 0), (2, 1)]) == [{1: [1, 0]}, {0: [0, 1], 2: [2, 1]}, {}]


def test_a_message_with_its_words_in_another_order_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(transfer.TransferError, match="rank 2 arrived with other bytes"):
        exchanged(monkeypatch, [(2, 1)], lambda message: message.roll(8))


def test_no_routes_need_no_process_group() -> None:
    assert transfer.exchange([], str) == {}
