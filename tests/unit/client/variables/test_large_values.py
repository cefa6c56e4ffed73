"""No size keeps a changed value out of a snapshot, and what has not changed stays out of it."""

from __future__ import annotations

import collections
import dataclasses
import random
import threading
import tracemalloc
import types
import weakref

import numpy as np
import pytest
import torch

from seamark._state.known_losses import known_losses, known_obstacles
from seamark._state.schema import entries, metadata
from seamark._state.variables import baseline, digests, watches, writer
from seamark._worker.errors.suspects import SUSPECTS
from support.variables import fresh_process, load, stored, through_a_fault, variables_of

pytestmark = pytest.mark.usefixtures(fresh_process.__name__)

COUNT = 600
Step = collections.namedtuple("Step", "state reward following")


@dataclasses.dataclass
class Record:
    state: object
    reward: object
    following: object


@dataclasses.dataclass(slots=True, frozen=True)
class SlimRecord:
    state: object
    reward: object
    following: object


class Samples(torch.utils.data.Dataset):
    def __init__(self) -> None:
        self.pairs = [(number, 0) for number in range(3_000)]


class OfLibrary(types.SimpleNamespace):
    __module__ = "numpy"


ITEMS = {
    "tuple": lambda *fields: fields,
    "list": lambda *fields: list(fields),
    "namedtuple": Step,
    "dataclass": Record,
    "slots": SlimRecord,
    "dict": lambda *fields: dict(zip(Step._fields, fields, strict=True)),
}
STATES = {
    "array": lambda number: np.full((2, 3), number, np.int32),
    "tensor": lambda number: torch.full((2,), number, dtype=torch.bfloat16),
    "arrays of several lengths": lambda number: np.arange(number % 5, dtype=">f4"),
    "tokens": lambda number: list(range(14 + number % 40)),
    "dict of arrays": lambda number: {"image": np.full(2, number), "goal": (number, "left")},
    "counts": lambda number: {(number, key): key for key in range(number % 3)},
}
REWARDS = [0.5, 1, None, True, np.float32(0.1), np.bool_(True), 2**70, "none"]


def fields_of(item) -> list:
    if dataclasses.is_dataclass(item):
        return [getattr(item, name) for name in Step._fields]
    return list(item.values() if isinstance(item, dict) else item)


def play(root: dict, item: str = "tuple", state: str = "array", count: int = COUNT) -> None:
    states = list(map(STATES[state], range(count + 1)))
    for number in range(count):
        reward = REWARDS[number % len(REWARDS)]
        root["memory"].append(ITEMS[item](states[number], reward, states[number + 1]))
    root["state"] = states[-1]


def saved_by(variables) -> dict:
    return metadata(variables.packed(tuple))["variables"]


@pytest.mark.parametrize(
    ("item", "state"), [*zip(ITEMS, STATES, strict=True), *((item, "array") for item in ITEMS)][1:]
)
def test_a_replay_buffer_keeps_its_classes_and_its_shared_states(item: str, state: str) -> None:
    def make():
        return {"memory": collections.deque(maxlen=COUNT - 1)}

    saving = variables_of(root := make())
    play(root, item, state)
    snapshot = stored(saving.packed(tuple))
    found = make()
    assert load(found, snapshot).not_restored(snapshot) == []
    assert repr(found) == repr(root)
    rows = list(map(fields_of, found["memory"]))
    assert all(row[2] is following[0] for row, following in zip(rows, [*rows[1:], [found["state"]]], strict=True))
    assert (SUSPECTS.lost, known_obstacles()) == ((), ())
    if state != "arrays of several lengths":
        assert len(metadata(snapshot)["variables"]["nodes"]) < COUNT / 2


def test_a_larger_buffer_has_no_more_nodes() -> None:
    def nodes(count: int) -> int:
        saving = variables_of(root := {"memory": []})
        play(root, count=count)
        return len(saved_by(saving)["nodes"])

    assert nodes(4_000) == nodes(12_000)


@pytest.mark.parametrize("order", [("memory", "batch", "recent"), ("batch", "recent", "memory")])
def test_other_variables_share_the_items_of_a_buffer(order) -> None:
    def change(root):
        memory = [Record(np.ones(2), number, root["old"]) for number in range(COUNT)]
        memory[5].state = memory
        memory[6].state = memory[400]
        values = {"memory": memory, "batch": [memory[7]], "recent": {each.reward: each for each in memory[100:]}}
        root.update({name: values[name] for name in order})

    root = through_a_fault(lambda: {"old": []}, change)
    memory = root["memory"]
    assert memory[5].state is memory
    assert memory[6].state is memory[400] is root["recent"][400]
    assert root["batch"][0] is memory[7]
    assert memory[-1].following is root["old"]


def test_tuples_may_contain_each_other() -> None:
    def change(root):
        root["paths"] = [(0, None)]
        for number in range(1, 2_000):
            root["paths"].append((number, root["paths"][-1]))
        root["rings"] = [([], number) for number in range(COUNT)]
        for ring in root["rings"]:
            ring[0].append(ring)

    root = through_a_fault(dict, change)
    assert [path[1][0] for path in root["paths"][1:]] == list(range(1_999))
    assert all(ring[0][0][0] is ring[0] for ring in root["rings"])


def test_a_restored_row_owns_its_memory() -> None:
    root = through_a_fault(dict, lambda root: root.update(rows=[(np.ones(4), torch.ones(4)) for _ in range(COUNT)]))
    array, tensor = root["rows"][3]
    assert (array.base, tensor.untyped_storage().nbytes()) == (None, 16)


def test_a_long_state_dict_still_aliases_the_weights() -> None:
    first, second = ([torch.nn.Parameter(torch.ones(2)) for _ in range(300)] for _ in range(2))
    saving = variables_of(root := {"weights": first}, first)
    root["latest"] = [weight.detach() for weight in first]
    variables_of(found := {"weights": second}, second).load(saving.packed(tuple), lambda: None, is_other_rank=False)
    assert found["latest"][-1].data_ptr() == second[-1].data_ptr()


def test_the_array_of_objects_of_a_sum_tree_is_restored() -> None:
    def change(root):
        root["tree"][3] = (np.ones(2), 1)
        root["tree"][4] = [1, 2]
        root["table"]["reward"][2] = 0.5
        root["names"] = np.array([["a", None]], object)

    def make():
        return {"tree": np.zeros(COUNT, object), "table": np.zeros(4, [("state", "f4", (2,)), ("reward", "f8")])}

    change(expected := make())
    assert repr(through_a_fault(make, change)) == repr(expected)


def test_a_data_set_keeps_the_pairs_that_the_loop_has_drawn() -> None:
    def change(samples):
        samples.pairs = [(number, number % 7) for number in range(3_000)]

    change(expected := Samples())
    assert through_a_fault(Samples, change).pairs == expected.pairs


def test_samples_that_move_between_lists_are_saved_as_indices() -> None:
    def make():
        return {"pool": [{"image": np.full(100, number)} for number in range(COUNT)], "chosen": []}

    def change(root):
        random.Random(0).shuffle(root["pool"])
        root["chosen"] += root["pool"][10:]
        del root["pool"][10:]

    saving = variables_of(root := make())
    change(root)
    assert sum(tensor.nbytes for tensor in saved_by(saving)["tensors"].values()) < 30 * COUNT
    assert repr(through_a_fault(make, change)) == repr(root)


def swap_two(root) -> None:
    root["rows"][1], root["rows"][2] = root["rows"][2], root["rows"][1]


CHANGES = {
    "an attribute": lambda root: setattr(root["rows"][1_001], "reward", -1),
    "an array": lambda root: root["rows"][1_001].state.fill(7),
    "two places": swap_two,
    "a key": lambda root: root["seen"].update({"new": root["seen"].pop(COUNT - 1)}),
}


@pytest.mark.parametrize("change", CHANGES)
def test_a_small_change_is_found_in_a_long_container_that_was_shuffled_before(change: str) -> None:
    def make():
        rows = [Record(np.zeros(1), number, None) for number in range(2_000)]
        return {"rows": rows, "seen": dict.fromkeys(range(COUNT), True)}

    saving = variables_of(root := make())
    root["rows"].reverse()
    saving.packed(tuple)
    CHANGES[change](root)
    load(found := make(), stored(saving.packed(tuple)))
    assert repr(found) == repr(root)


def test_changed_items_keep_what_only_their_process_can_make() -> None:
    def make():
        return [Record(threading.Lock(), 0, (number, threading.Lock())) for number in range(COUNT)]

    saving = variables_of(root := make())
    root[9].reward = 1
    found = make()
    locks = [(each.state, each.following) for each in found]
    load(found, stored(saving.packed(tuple)))
    assert [(each.state, each.following) for each in found] == locks
    assert (found[9].reward, SUSPECTS.lost) == (1, ())


@pytest.mark.parametrize("view", [np.s_[:], np.s_[:, ::2]])
@pytest.mark.parametrize("convert", [np.asarray, torch.from_numpy])
def test_one_changed_element_of_a_large_array_is_found(monkeypatch, convert, view) -> None:
    monkeypatch.setattr(watches, "LARGE_BYTES", 1_000)
    monkeypatch.setattr(digests, "PIECE_BYTES", 10_000)
    saving = variables_of({"bank": convert((memory := np.zeros((300, 300)))[view])})
    assert saved_by(saving)["data"] == []
    memory[1, 2] = 1
    assert len(saved_by(saving)["data"]) == 1


def test_only_a_mapped_file_is_taken_for_one(tmp_path) -> None:
    arrays = np.memmap(tmp_path / "tokens", np.uint8, "w+", shape=9), np.ones(1 << 20)
    assert [digests.is_in_file(array.ctypes.data) for array in arrays] == [True, False]


def test_each_snapshot_finds_a_first_change_of_a_large_array(monkeypatch) -> None:
    monkeypatch.setattr(watches, "LARGE_BYTES", 1_000)
    root = {"array": np.zeros(50_000)}
    variables = variables_of(root)
    assert [saved_by(variables)["data"] for _ in range(5)] == [[]] * 5
    root["array"][1] = 1
    assert saved_by(variables)["data"]


def far_away(thing: object) -> object:
    for _ in range(2 * baseline.DEEPEST):
        thing = types.SimpleNamespace(inner=thing)
    return thing


PLACES = {
    "far away": far_away,
    "behind many objects": lambda thing: [[[[number] for number in range(99)] for _ in range(9)], [[[[(thing,)]]]]],
    "deep in a library": lambda thing: OfLibrary(rows=[[[] for _ in range(99)] for _ in range(9)], last=[[[thing]]]),
}


@pytest.mark.parametrize("place", PLACES)
def test_a_change_beyond_the_limits_of_the_walk_is_saved(monkeypatch, place: str) -> None:
    monkeypatch.setattr(baseline, "MOST_OBJECTS", 300 if place == "behind many objects" else 50_000)
    first, second = (Record(np.zeros(2), 0, []) for _ in range(2))
    saving = variables_of(PLACES[place](first))
    assert not (node := saving.baseline.node_of(first)) or not node.holders
    assert saved_by(saving)["changes"] == []
    first.reward = 3
    first.state[1] = 4
    first.following.append(5)
    load(PLACES[place](second), stored(saving.packed(tuple)))
    assert (repr(second), SUSPECTS.lost) == (repr(first), ())


def test_a_buffer_without_memory_for_its_copy_is_a_known_loss(monkeypatch) -> None:
    monkeypatch.setattr(writer, "UNCHECKED_BYTES", 0)
    monkeypatch.setattr(writer, "RESERVE", 1)
    root = through_a_fault(lambda: {"memory": []}, play)
    assert (root["memory"], root["state"].shape) == ([], (2, 3))
    assert known_losses() == ("root['memory']",)
    assert [obstacle.cause for obstacle in known_obstacles()] == ["the large data in root['memory']"]


def test_a_long_list_that_is_stored_without_a_column_is_restored() -> None:
    path = ("objects", ".", "root")
    saved = {"changes": [(path, "#", None, [0.5] * COUNT, None)], "data": [], "nodes": [], "tensors": {}}
    losses: list[float] = []
    assert load(losses, entries(variables=saved)).not_restored(entries(variables=saved)) == []
    assert losses == [0.5] * COUNT


def test_the_start_of_an_epoch_takes_a_large_value_from_a_snapshot() -> None:
    saving = variables_of(root := {"memory": [], "epoch": 0})
    play(root, count=3_000)
    root["epoch"] = 1
    small = saving.small()
    root["epoch"] = 2
    variables_of(found := {"memory": [], "epoch": 0}).go_back(small, saving.packed(tuple))
    assert (len(found["memory"]), found["epoch"]) == (3_000, 1)


@pytest.mark.parametrize("kind", [list, collections.deque, set, dict.fromkeys])
def test_the_start_of_an_epoch_does_not_copy_a_long_container(kind) -> None:
    saving = variables_of(root := {})
    root["losses"] = kind(range(200_000))
    tracemalloc.start()
    saving.small()
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert peak < 200_000


def test_a_snapshot_keeps_no_item_alive() -> None:
    saving = variables_of(root := {})
    root["outputs"] = [torch.zeros(10) for _ in range(COUNT)]
    saving.packed(tuple)
    first = weakref.ref(root.pop("outputs")[0])
    assert first() is None
