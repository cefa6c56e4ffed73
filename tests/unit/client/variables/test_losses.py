"""A changed value comes back, or the resume names it. Only the script's own data is a known loss."""

from __future__ import annotations

import builtins
import collections
import concurrent.futures
import hashlib
import io
import re
import sys
import threading
import types

import pytest
import torch
from torch import nn

from seamark._base import user_code
from seamark._base.ladder import Rung
from seamark._state.known_losses import known_losses, known_obstacles
from seamark._worker.errors.suspects import SUSPECTS
from support.variables import fresh_process, through_a_fault

pytestmark = pytest.mark.usefixtures(fresh_process.__name__)

NEW_TYPES = pytest.mark.skipif(sys.version_info < (3, 15), reason="needs Python 3.15")
WAITING = getattr(builtins, "sentinel", str)("WAITING")


@NEW_TYPES
@pytest.mark.parametrize(
    "source",
    [
        "frozendict(rates=[0.1], inner=frozendict({(1, 2): 3}))",
        "frozendict.fromkeys(range(300), 0.5)",
        "[t'{1.5!r:>8} and {[2]}{3}', t'']",
        "{WAITING: [WAITING]}",
    ],
)
@pytest.mark.parametrize("first", [None, "frozendict(rates=[])"])
def test_the_types_of_new_pythons_are_restored(source: str, first: str | None) -> None:
    root = through_a_fault(lambda: {"value": eval(str(first))}, lambda root: root.update(value=eval(source)))
    assert (repr(root["value"]), SUSPECTS.lost) == (repr(eval(source)), ())


@NEW_TYPES
def test_a_list_inside_of_a_frozendict_is_followed() -> None:
    root = through_a_fault(lambda: builtins.frozendict(losses=[]), lambda root: root["losses"].append(1))
    assert root["losses"] == [1]


class Image(torch.Tensor):
    __module__ = "numpy"


class Engine:
    __module__ = "numpy"


class Game:
    __module__ = "numpy"
    step = reset = None


class Samples(torch.utils.data.Dataset):
    pass


def image() -> Image:
    return torch.ones(1).as_subclass(Image)


def match() -> re.Match:
    return re.match("a", "a")


def make() -> types.SimpleNamespace:
    engine, samples = Engine(), Samples()
    engine.seen, engine.function, samples.cache = [], torch.relu, {}
    engine.cache, engine.digest = {}, hashlib.sha1()
    samples.images, samples.recent = [None], collections.deque(maxlen=2)
    game = Game()
    game.shapes = []
    own = {"game": game}
    own |= {"items": [], "slots": [0], "last": None, "function": torch.relu, "sparse": torch.eye(2).to_sparse()}
    return types.SimpleNamespace(engine=engine, samples=samples, log=io.StringIO(), digest=hashlib.sha1(), **own)


KNOWN = {
    "a list with a match": ("items", lambda root: root.items.append((1, match()))),
    "a list with an object of a library": ("items", lambda root: root.items.append(image())),
    "an item in the place of a number": ("slots", lambda root: root.slots.__setitem__(0, match())),
    "a new long list": ("last", lambda root: setattr(root, "last", [(n, image()) for n in range(300)])),
    "a match": ("last", lambda root: setattr(root, "last", match())),
    "a function of a library": ("function", lambda root: setattr(root, "function", torch.linalg.norm)),
    "a text in memory": ("log", lambda root: root.log.write("a")),
    "a running hash": ("digest", lambda root: root.digest.update(b"a")),
    "a sparse tensor": ("sparse", lambda root: root.sparse.mul_(2)),
}
NAMED = {
    "the last batch": ("last", lambda root: setattr(root, "last", {"image": image(), "label": 1})),
    "a cache of a library": ("engine.cache", lambda root: root.engine.cache.update({(0,): match()})),
    "a library's last output": ("engine.seen", lambda root: setattr(root.engine, "seen", [{"image": image()}])),
    "a list of a simulator": ("game.shapes", lambda root: root.game.shapes.append(image())),
    "the places of a data set's cache": ("samples.images", lambda root: root.samples.images.__setitem__(0, image())),
    "a library's cached function": ("engine.function", lambda root: setattr(root.engine, "function", torch.fft.fft)),
    "the cache of a data set": ("samples.cache", lambda root: root.samples.cache.update({(0,): image()})),
    "a number beside a task": ("items", lambda root: root.items.append((1, concurrent.futures.Future()))),
}
HISTORIES = {
    "the Match in root.engine.seen": lambda root: root.engine.seen.append(match()),
    "the Image in root.samples.recent": lambda root: root.samples.recent.append(image()),
}
OF_PROCESS = {
    "tasks": lambda root: root.items.append(concurrent.futures.Future()),
    "a thread": lambda root: setattr(root, "last", threading.Thread()),
}


@pytest.mark.parametrize("case", KNOWN)
def test_the_scripts_own_data_is_a_known_loss(case: str) -> None:
    name, change = KNOWN[case]
    through_a_fault(make, change)
    assert known_losses() == (f"root.{name}",)


@pytest.mark.parametrize("case", NAMED)
def test_what_may_be_harmless_is_only_named(case: str) -> None:
    name, change = NAMED[case]
    through_a_fault(make, change)
    assert (SUSPECTS.lost, known_losses(), known_obstacles()) == ((f"root.{name}",), (), ())


@pytest.mark.parametrize("cause", HISTORIES)
def test_what_a_library_or_a_data_set_collects_chooses_a_replay_but_stops_nothing(cause: str) -> None:
    through_a_fault(make, HISTORIES[cause])
    assert (known_obstacles(), known_losses()) == (((cause, Rung.REPLAY, False),), ())


@pytest.mark.parametrize("trains", [False, True])
def test_what_the_package_that_trains_changes_in_place_chooses_a_replay(monkeypatch, trains: bool) -> None:
    def change(root) -> None:
        root.engine.cache.update({(0,): match()})
        root.engine.digest.update(b"a")
        root.engine.seen = [{"image": image()}]
        root.engine.function = torch.fft.fft

    monkeypatch.setattr(user_code, "TRAINING_PACKAGES", {"numpy"} if trains else set())
    through_a_fault(make, change)
    places = {obstacle.cause.rpartition(" ")[2] for obstacle in known_obstacles()}
    assert (places, known_losses()) == ({"root.engine.cache", "root.engine.digest"} if trains else set(), ())


@pytest.mark.parametrize("case", OF_PROCESS)
def test_what_belongs_to_a_process_is_no_loss(case: str) -> None:
    through_a_fault(make, OF_PROCESS[case])
    assert (SUSPECTS.lost, known_losses(), known_obstacles()) == ((), (), ())


def test_a_sparse_buffer_is_left_to_the_state_of_its_model() -> None:
    class Graph(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.register_buffer("edges", torch.eye(2).to_sparse())

    through_a_fault(Graph, lambda model: model.edges.mul_(2))
    assert (SUSPECTS.lost, known_losses()) == ((), ())


def test_a_container_with_such_data_is_an_obstacle_before_the_failure() -> None:
    through_a_fault(make, lambda root: root.items.append(match()))
    assert [obstacle.cause for obstacle in known_obstacles()] == ["the Match in root.items"]
