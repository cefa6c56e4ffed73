"""Ranks agree on an unplanned vote. They are threads here, and the store is real."""

import gc
import math
import random
import socket
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from datetime import timedelta

import pytest
from torch.distributed import TCPStore

from seamark._engine import bell
from seamark._engine.bell import Bell, Promise, Rounds
from seamark._torch.resolver import no_names
from support.standalone import wait_for


class Ranks:
    def __init__(self, stack, size):
        self.server = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
        self._stack, self._size, self._port = stack, size, self.server.port
        self.positions, self.rounds, self.connected = [(0, False)] * size, {}, []

    def connect(self):
        self.connected.append(TCPStore("127.0.0.1", self._port))
        return self.connected[-1]

    def bell(self, rank):
        self.rounds[rank] = Rounds("run", rank, self._size, self.connect, hosts_store=False)
        made = Bell(self.rounds[rank], lambda: self.positions[rank], math.inf)
        self._stack.callback(made.close)
        return made


@pytest.fixture
def ranks(monkeypatch):
    """Makes `Ranks` of a size. No round is void on a slow machine."""
    monkeypatch.setattr(bell, "PATIENCE", 60.0)
    with ExitStack() as stack:
        yield lambda size: Ranks(stack, size)
    assert not [thread for thread in threading.enumerate() if thread.name in ("seamark-bell", "seamark-ringer")]


def test_the_rank_that_is_furthest_decides_the_step(ranks):
    job = ranks(3)
    job.positions[:] = (5, False), (4, True), (9, True)
    bells = [job.bell(rank) for rank in range(3)]
    assert not bells[0].has_vote(5, rings=True)
    wait_for("the result", lambda: all(each.steps == [10] for each in bells))
    assert [[each.has_vote(step, rings=False) for step in (9, 10, 11)] for each in bells] == [[False, True, False]] * 3
    assert bells[0].highest == Promise(10, is_in_step=True)


def test_ranks_that_run_apart_and_ring_at_random_vote_at_the_same_steps(ranks):
    job, steps = ranks(4), 400
    bells, together = [job.bell(rank) for rank in range(4)], threading.Barrier(4)

    def loop(rank):
        chance, votes = random.Random(rank), []
        for step in range(steps):
            votes += [step] * bells[rank].has_vote(step, rings=chance.random() < 0.05)
            job.positions[rank] = step, True
            if step % 7 == 0:
                together.wait()
            job.positions[rank] = step + 1, False
        return votes

    with ThreadPoolExecutor(4) as threads:
        votes = list(threads.map(loop, range(4)))
    assert len(votes[0]) > 10
    assert votes == [votes[0]] * 4
    wait_for("old rounds are deleted", lambda: job.server.num_keys() < 20)


def test_a_round_without_a_rank_is_void_also_for_that_rank(ranks, monkeypatch):
    job = ranks(2)
    first = job.bell(0)
    monkeypatch.setattr(bell, "PATIENCE", 0.05)
    assert not first.has_vote(0, rings=True)
    wait_for("the end of the round", lambda: job.rounds[0].number == 1)
    monkeypatch.setattr(bell, "PATIENCE", 60.0)
    late = job.bell(1)
    wait_for("the late answer", lambda: job.rounds[1].number == 1)
    assert first.steps == late.steps == []
    assert first.has_vote(1, rings=True)
    assert late.has_vote(1, rings=False)


def test_a_rank_that_never_answers_holds_only_a_few_steps(ranks, monkeypatch):
    job = ranks(2)
    first = job.bell(0)
    monkeypatch.setattr(bell, "PATIENCE", 0.05)
    for step in range(bell.MOST_MISSES):
        assert not first.is_broken
        assert not first.has_vote(step, rings=True)
        wait_for("the end of the round", lambda step=step: job.rounds[0].number > step)
    monkeypatch.setattr(bell, "PATIENCE", 60.0)
    assert first.is_broken
    assert not first.has_vote(9, rings=True)
    assert job.rounds[0].number == bell.MOST_MISSES


def test_the_bell_outlasts_the_timeout_of_the_store(ranks, monkeypatch, capfd):
    monkeypatch.setattr(bell, "LONGEST_WAIT", timedelta(seconds=0.05))
    job = ranks(1)
    alone = job.bell(0)
    wait_for("torch's warning", lambda: "timed out" in capfd.readouterr().err)
    assert alone.has_vote(0, rings=True)


def test_a_lost_store_holds_no_step(ranks):
    job = ranks(2)
    first, _ = job.bell(0), job.bell(1)
    wait_for("the connections", lambda: len(job.connected) == 4)
    del job.server
    gc.collect()
    wait_for("the loss", lambda: first.is_broken)
    assert not first.has_vote(3, rings=True)


def test_a_vote_becomes_overdue_without_a_step():
    alone = Bell(None, lambda: (0, False), 0.01)
    try:
        for _ in range(2):
            wait_for("the alarm", lambda: alone.is_overdue)
            alone.note_vote()
        assert alone.has_vote(0, rings=True)
    finally:
        alone.close()


SLOW_CONNECTION = """
import math, threading
from torch.distributed import TCPStore
from seamark._engine import bell

server = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)

def connect():
    threading.main_thread().join()
    return TCPStore("127.0.0.1", server.port)

bell.PATIENCE = 0.01
bell.Rounds.leave = lambda *_: print("has left")
bell.Bell(bell.Rounds("run", 0, 2, connect, False), lambda: (0, False), math.inf).close()
"""


def test_the_exit_waits_for_a_thread_that_is_still_connecting():
    assert subprocess.check_output([sys.executable, "-c", SLOW_CONNECTION], text=True) == "has left\n"


def test_a_connection_asks_no_name_server_but_gets_a_definite_answer():
    with no_names(), pytest.raises(socket.herror, match="Unknown host"):
        socket.gethostbyaddr("127.0.0.9")
