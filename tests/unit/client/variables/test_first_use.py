"""What an object creates at its first use is restored whole, or left as the setup made it."""

from __future__ import annotations

import io
import itertools

import pytest
import torch
from torch import nn

from seamark._auto.adapters.attributes import AttributeState, Holder
from seamark._state.variables import first_use
from seamark._worker.errors.suspects import SUSPECTS
from support.variables import fresh_process, load, stored, variables_of

pytestmark = pytest.mark.usefixtures(fresh_process.__name__)


class Counting(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.calls, self.mean, self.is_ready, self.table, self.stream = 0, None, False, None, None

    def __call__(self) -> None:
        self.forward()
        self.calls += 1
        if self.mean is None:
            self.mean = torch.zeros(())
        self.mean = self.mean + 1


class ByAttribute(Counting):
    def forward(self):
        if not hasattr(self, "words"):
            self.words = ["a", "b"]
            self.cycle = itertools.cycle(self.words)
        return next(self.cycle)


class ByNone(Counting):
    def forward(self):
        if self.table is None:
            self.table, self.stream = [1], io.StringIO()
        self.stream.write("x")


class ByFlagInHelper(Counting):
    def forward(self):
        self.prepare()
        self.stream.write("x")

    def prepare(self):
        if self.is_ready:
            return
        self.open()
        self.is_ready = True

    def open(self):
        self.stream = io.StringIO()


class ByException(Counting):
    def forward(self):
        try:
            words = self.words
        except AttributeError:
            words = self.words = ["a"]
            self.cycle = itertools.cycle(words)
        return next(self.cycle)


class WithRestarts(Counting):
    def forward(self):
        if self.calls < 100:
            if not hasattr(self, "words"):
                self.words = ["a", "b"]
                self.cycle = iter(self.words)
            self.draw()

    def draw(self):
        try:
            return next(self.cycle)
        except StopIteration:
            self.cycle = iter(self.words)
            return next(self.cycle)


class Reader:
    def __init__(self) -> None:
        self.size, self.numbers = 3, itertools.count()

    def read(self) -> int:
        return next(self.numbers)


class WithNewObject(Counting):
    def forward(self):
        if self.table is None:
            self.table = Reader()
        return self.table.read()


class ByCounter(Counting):
    def forward(self):
        if self.calls == 0:
            self.stream = io.StringIO()
        self.stream.write("x")


def resumed(kind: type[Counting]) -> Counting:
    first, second = kind(), kind()
    saving = variables_of(first)
    first()
    first()
    state = stored(saving.packed(tuple))
    assert load(second, state).not_restored(state) == []
    second()
    return second


@pytest.mark.parametrize(
    ("kind", "lost"),
    [
        (ByAttribute, {"words", "cycle"}),
        (ByNone, {"table", "stream"}),
        (ByFlagInHelper, {"is_ready", "stream"}),
        (ByException, {"words", "cycle"}),
        (WithRestarts, {"words", "cycle"}),
        (WithNewObject, {"table"}),
        (ByCounter, {"calls", "stream"}),
    ],
)
def test_a_layer_creates_again_what_could_not_be_restored(kind, lost) -> None:
    layer = resumed(kind)
    assert {f"root.{name}" for name in lost} <= set(SUSPECTS.lost) <= {f"root.{n}" for n in (*lost, "table.numbers")}
    assert (layer.calls, layer.mean) == (1 if "calls" in lost else 3, 3)


class ChecksItsFile(Counting):
    def forward(self):
        if self.stream is None or not self.is_ready:
            self.stream, self.is_ready = io.StringIO(), True
        self.stream.write("x")


class OnlyUsesItThere(Counting):
    def forward(self):
        if not self.is_ready:
            self.stream, self.is_ready = io.StringIO(), True
            self.report()

    def report(self):
        self.stream.write("x")


class MakesItEachTime(Counting):
    def forward(self):
        if self.calls:
            self.stream = io.StringIO()
        self.is_ready = True
        if self.calls > 0:
            self.stream.write("x")


class KeepsTheBest(Counting):
    def forward(self):
        if self.table is None or self.calls < self.table:
            self.table, self.stream, self.is_ready = self.calls, io.StringIO(), True

    def report(self):
        self.stream.write("x")


@pytest.mark.parametrize("kind", [ChecksItsFile, OnlyUsesItThere, MakesItEachTime, KeepsTheBest])
def test_an_object_that_works_without_its_file_is_restored(kind) -> None:
    layer = resumed(kind)
    # The text that the layer has written into its file in memory is gone.
    lost = () if kind is KeepsTheBest else ("root.stream",)
    assert (layer.calls, layer.mean, layer.is_ready, SUSPECTS.lost) == (3, 3, True, lost)


def test_trained_weights_are_never_left_to_be_created_again() -> None:
    class Growing(Counting):
        def forward(self):
            if not self.is_ready:
                self.head, self.stream, self.is_ready = nn.Linear(1, 1), io.StringIO(), True
            self.stream.write("x")

    first, second = Growing(), Growing()
    saving = variables_of(first)
    first()
    load(second, stored(saving.packed(tuple)))
    assert second.is_ready
    assert torch.equal(second.head.weight, first.head.weight)


def test_variables_have_markers_too_but_a_step_is_none(tmp_path) -> None:
    (script := tmp_path / "train.py").write_text(
        "step, has_log = 0, False\n"
        "while step < 9:\n"
        "    if not has_log:\n"
        "        log, has_log = open('log', 'a'), True\n"
        "    if step == 0:\n"
        "        plot = open('plot', 'a')\n"
        "    print(log, plot)\n"
        "    step += 1\n"
    )
    code = first_use.of_scope(str(script), None)
    assert (code.is_needed("log"), code.markers_of("log"), code.markers_of("plot")) == (True, {"has_log"}, set())


def test_the_attributes_of_a_trainers_module_follow_the_same_rule() -> None:
    first, second = ByFlagInHelper(), ByFlagInHelper()
    saving, loading = (AttributeState({"Net": Holder(net, never=vars(nn.Module()))}, []) for net in (first, second))
    first()
    loading.load_state_dict(saving.state_dict())
    second()
    assert (second.calls, SUSPECTS.lost) == (2, ("Net.is_ready",))
