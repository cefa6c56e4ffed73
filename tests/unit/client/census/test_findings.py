"""What the census finds among real iterators, threads and queues."""

import collections
import ctypes
import gc
import itertools
import multiprocessing
import queue
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch

from seamark._base.ladder import Rung
from seamark._state import known_losses
from seamark._state.census import rule
from seamark._state.census.census import Census, LoopStart
from seamark._state.census.iterators import progress_of
from seamark._state.known_losses import known_obstacles
from seamark._worker.errors.suspects import SUSPECTS
from support.variables import fresh_process, variables_of

pytestmark = pytest.mark.usefixtures(fresh_process.__name__)


@pytest.fixture(autouse=True)
def _no_obstacles(monkeypatch) -> None:
    monkeypatch.setattr(known_losses, "_obstacles", [])
    monkeypatch.setattr(SUSPECTS, "simulators", ())


class Loop:
    """The variables and the census of a loop whose only variable is ``root``."""

    def __init__(self, root: object) -> None:
        self.variables = variables_of(root)
        self.census = Census()
        self.census.begin(LoopStart(self.variables.baseline))

    def snapshot(self) -> list[str]:
        self.census.wait_for_work()
        self.variables.packed(tuple)
        self.census.take(self.variables.take_for_census(), None)
        return [obstacle.cause.partition(",")[0] for obstacle in known_obstacles()]


def again_and_again(items):
    while True:
        yield from items


ITERATORS = {
    "list": lambda: iter([1, 1, 1]),
    "dict": lambda: iter(dict.fromkeys("abc").items()),
    "deque": lambda: iter(collections.deque("aaa")),
    "count": itertools.count,
    "cycle": lambda: itertools.cycle("aaa"),
    "zip": lambda: zip("aaa", "bbb", strict=True),
    "map of a chain": lambda: map(str, itertools.chain(range(3))),
    "generator": lambda: again_and_again([0, 0, 0]),
    "expression": lambda: (None for _ in [0, 0, 0]),
    "loader": lambda: iter(torch.utils.data.DataLoader([0, 0, 0])),
}


@pytest.mark.parametrize("kind", ITERATORS)
def test_an_iterator_is_a_finding_once_it_has_advanced_in_the_loop(kind) -> None:
    iterator = ITERATORS[kind]()
    next(iterator)
    loop = Loop({"source": iterator})
    assert loop.snapshot() == []
    next(iterator)
    assert loop.snapshot() == ["the position of the iterator root['source']"]
    assert known_obstacles()[0][1:] == (Rung.REPLAY, True)


def test_an_iterator_that_the_script_has_replaced_is_no_finding() -> None:
    loop = Loop(root := {"source": iter("ab")})
    next(root.pop("source"))
    assert loop.snapshot() == []


def test_an_iterator_that_may_begin_a_new_pass_by_itself_is_only_a_suspect() -> None:
    def advance(self):
        self.index = 1

    methods = {"__iter__": lambda self: self.reset(), "__next__": advance, "__module__": "numpy"}
    passes = type("Passes", (), methods)()
    loop, before = Loop({"passes": passes}), progress_of(passes)
    next(passes)
    assert progress_of(passes) != before
    assert (loop.snapshot(), SUSPECTS.possible) == ([], ("root['passes']",))


@pytest.mark.parametrize("is_old", [False, True])
def test_a_counter_inside_of_a_library_is_no_finding(is_old) -> None:
    figure = type("Figure", (), {"__module__": "numpy"})()
    figure.ids = itertools.count()
    loop = Loop(root := {"figure": figure} if is_old else {})
    root["figure"] = figure
    next(figure.ids)
    assert loop.snapshot() == []


def test_the_census_does_not_search_the_heap(monkeypatch) -> None:
    """So neither its size nor ``gc.freeze`` matters."""
    for name in ("get_objects", "get_referrers"):
        monkeypatch.delattr(gc, name)
    take = again_and_again([0]).__next__
    loop = Loop({"take": take})
    take()
    assert loop.snapshot() == ["the position of the iterator root['take']"]


class Producer(threading.Thread):
    def __init__(self) -> None:
        super().__init__()
        self.batches = queue.Queue()


class Lines(torch.utils.data.Dataset):
    def __init__(self) -> None:
        self.lines = queue.Queue()


def of_a_library(**attributes):
    thing = type("Client", (), {"__module__": "numpy"})()
    vars(thing).update(attributes, lock=threading.Lock())
    return thing


INPUTS = {
    "queue": queue.LifoQueue,
    "queue of processes": multiprocessing.get_context("fork").Queue,
    "pipe": lambda: multiprocessing.Pipe()[0],
    "thread": Producer,
    "environments": lambda: of_a_library(pipes=multiprocessing.Pipe()),
}


@pytest.mark.parametrize("name", [*INPUTS, "logger"])
@pytest.mark.parametrize("is_old", [False, True])
def test_an_input_that_the_loop_is_not_seen_to_read_is_only_a_suspect(name, is_old, caplog) -> None:
    thing = INPUTS[name]() if name in INPUTS else of_a_library(events=queue.Queue())
    loop = Loop(root := {"source": thing} if is_old else {})
    root["source"] = thing
    assert (loop.snapshot(), caplog.text) == ([], "")
    assert list(SUSPECTS.possible) == (["root['source']"] if name in INPUTS else [])


def test_the_queue_of_a_data_set_is_no_suspect() -> None:
    assert (Loop(Lines()).snapshot(), SUSPECTS.possible) == ([], ())


class Game:
    def __init__(self) -> None:
        self.world, self.frames = ctypes.c_void_p(), queue.Queue()

    def reset(self) -> None:
        for number in range(3):
            self.frames.put(number)

    def step(self) -> int:
        return self.frames.get()


def test_a_simulator_is_an_obstacle_and_is_named_to_the_verdict() -> None:
    loop = Loop(game := Game())
    game.reset()
    game.step()
    assert loop.snapshot() == ["the state of the simulator in root.world"]
    assert SUSPECTS.simulators == ("root.world", "root.frames")


def test_a_simulator_that_only_the_header_of_the_loop_uses_is_named_too() -> None:
    def episodes(game):
        while True:
            yield game.step()

    loop, header = Loop({}), episodes(Game())
    loop.census.loops = lambda: [(loop, header)]
    assert (loop.snapshot(), SUSPECTS.simulators) == (["the state of the simulator in Game"], ("Game",))


def fill_and_wait(add, item, filled, gate) -> None:
    add(item)
    add(item)
    filled.set()
    gate.wait()


CHANNELS = {
    "list": (list, "append"),
    "deque": (collections.deque, "appendleft"),
    "queue": (queue.Queue, "put"),
    "simple queue": (queue.SimpleQueue, "put"),
}


@pytest.mark.parametrize("name", CHANNELS)
@pytest.mark.parametrize(("item", "is_batch"), [({"x": [torch.ones(2)]}, True), (("load", torch.tensor(0.5)), False)])
def test_a_thread_that_sends_batches_is_a_finding_and_one_that_sends_numbers_is_none(name, item, is_batch) -> None:
    kind, method = CHANNELS[name]
    channel, filled, gate = kind(), threading.Event(), threading.Event()
    thread = threading.Thread(target=fill_and_wait, args=(getattr(channel, method), item, filled, gate))
    thread.start()
    try:
        filled.wait()
        loop = Loop(channel)
        assert loop.snapshot() == []
        for _ in range(2):
            assert channel is not None
            assert loop.snapshot() == (["the items that reach the loop through channel"] if is_batch else [])
    finally:
        gate.set()
        thread.join()


@pytest.mark.parametrize(("item", "count"), [(torch.ones(2), 1), (0.5, 0)])
def test_a_polled_queue_feeds_the_loop_if_its_items_are_batches(item, count) -> None:
    loop = Loop(channel := queue.Queue())
    channel.queue.append(item)
    channel.get_nowait()
    assert len(loop.snapshot()) == count


def test_a_task_of_the_loop_puts_off_snapshots_and_is_a_finding_if_it_never_ends(monkeypatch) -> None:
    monkeypatch.setattr(rule, "LONGEST_WAIT", 0.01)
    gate = threading.Event()
    with ThreadPoolExecutor(2) as pool:
        pool.submit(gate.wait)
        loop = Loop({})
        try:
            assert not loop.census.puts_off_snapshot()
            pool.submit(gate.wait)
            assert loop.census.puts_off_snapshot()
            assert loop.snapshot() == ["the pool's task wait()"]
            assert not loop.census.puts_off_snapshot()
        finally:
            gate.set()


def test_a_census_keeps_none_of_the_loops_objects_alive() -> None:
    loop = Loop({})
    gc.disable()
    try:
        for _ in range(2):
            activations = torch.zeros(3)
            reference = weakref.ref(activations)
            loop.snapshot()
            activations = activations + 1
            assert reference() is None
    finally:
        gc.enable()
