"""Which objects the code before an inner loop may read."""

import functools
import itertools
import sys
from contextlib import suppress
from types import SimpleNamespace

import pytest
import torch

from seamark._state.variables.liveness import bypassed_lines
from seamark._state.variables.reach import Readings


class Trainer:
    def __init__(self, large):
        self.large = large
        self.model = torch.nn.Linear(2, 2)

    def train(self):
        return self.large.sum()

    def renew(self):
        self.large = torch.zeros(2)
        return self.large.sum()

    @property
    def mean(self):
        return self.large.mean()

    @torch.no_grad()
    def evaluate(self):
        return self.train()

    def __call__(self):
        return self.large


class Slotted:
    __slots__ = ("empty", "large")

    def __init__(self, large):
        self.large = large


def report(owner):
    return owner.large.sum()


def prepare(owner):
    owner.model.train()


def of_library(source: str, module: str = "library"):
    """Returns a function of an installed package."""
    return eval(compile(source, f"/venv/site-packages/{module.replace('.', '/')}.py", "eval"), {"__name__": module})


class Engine(Trainer):
    step = of_library("lambda self: self.large.sum()", "deepspeed.runtime.engine")
    score = of_library("lambda self: self.large.sum()")


def reads(source: str, has_line=lambda file, line: True) -> bool:
    large = torch.zeros(2)
    trainer = Trainer(large)
    variables = {
        "large": large,
        "trainer": trainer,
        "engine": Engine(large),
        "slotted": Slotted(large),
        "plain": SimpleNamespace(large=large, model=trainer.model),
        "table": {"large": large, "rate": 0.1},
        "callbacks": [trainer],
        "closure": lambda: large.sum(),
        "bound": functools.partial(report, trainer),
        "report": report,
        "prepare": prepare,
        "option": lambda owner, name: getattr(owner, name),
        "summarize": of_library("lambda owner: owner.large.sum()"),
        "evaluate": of_library("lambda owner, name: owner.model(getattr(owner, name))"),
    }
    reach = Readings(has_line)
    reach.add(compile(source, "train.py", "exec"), variables, range(1, 9))
    return id(large) in reach.read


@pytest.mark.parametrize(
    "source",
    [
        "print(large)",
        "large[3].item()",
        "large += 1",
        "if False or epoch: large.topk(2)",
        "trainer.large.sum()",
        "trainer.mean",
        "trainer.evaluate()",
        "trainer()",
        "slotted.large.sum()",
        "table['large']",
        "table[key]",
        "report(plain)",
        "for each in callbacks: each.train()",
        "other = plain\nother.large",
        "sum(large[index] for index in range(2))",
        "closure()",
        "bound()",
        "getattr(trainer, 'large', None)",
        "getattr(trainer, 'mean')",
        "getattr(trainer, f'la{rest}')",
        "getattr(plain, name).sum()",
        "summarize(plain)",
        "engine.score()",
    ],
)
def test_a_read_is_found(source):
    assert reads(source)


@pytest.mark.parametrize(
    "source",
    [
        "trainer.model.train()",
        "prepare(plain)",
        "table['rate']",
        "table['large'] = None",
        "large = make()\nprint(large)",
        "trainer.renew()",
        "engine.step()",
        "large.zero_()",
        "slotted.empty",
        "getattr(trainer, 'model').train()",
        "getattr(trainer.model, name)",
        "option(plain, 'model')",
        "evaluate(plain, 'rows')",
        "[large for large in range(2)]",
        "\n" * 8 + "print(large)",
    ],
)
def test_other_code_does_not_count(source):
    assert not reads(source)


@pytest.mark.parametrize(
    ("source", "calls_next"),
    [("next(batches)", True), ("batches.__next__()", True), ("take()", True), ("batches = iter(loader)", False)],
)
def test_a_call_of_next_is_found(source, calls_next):
    reach = Readings(lambda file, line: True)
    reach.add(compile(source, "train.py", "exec"), {"take": lambda: next(iter([1]))}, range(1, 9))
    assert reach.calls_next == calls_next


def reads_stream(top: str, *, in_function: bool, is_old: bool = True) -> bool:
    """Runs the top of an epoch, and returns whether it reads a generator that the training loop after it uses."""
    data = SimpleNamespace(stream=(number for number in itertools.count()))
    lines = [*top.splitlines(), "train(batches)"]
    if in_function:
        lines = ["def epoch():", *(f"  {line}" for line in lines)]
    reach = Readings(lambda file, line: line != len(lines), lambda thing: is_old)

    def train(_):
        frame = sys._getframe(1)
        reach.add(frame.f_code, {**frame.f_globals, **frame.f_locals}, range(1, len(lines)))

    exec("\n".join([*lines, "epoch()" if in_function else ""]), {"data": data, "train": train})
    return id(data.stream) in reach.read


@pytest.mark.parametrize("in_function", [False, True])
@pytest.mark.parametrize(
    ("top", "is_read"),
    [
        ("batches = iter(data.stream)", False),
        ("batches = data.stream", False),
        ("count, batches = 0, iter(data.stream)", False),
        ("batches = iter(data.stream)\nnext(batches)", True),
        ("batches = iter(data.stream); next(batches)", True),
        ("batches = iter(data.stream)\nnext(data.stream)", True),
        ("batches = iter(data.stream)\n(lambda: next(batches))()", True),
        ("batches = iter(data.stream)\nbatches = enumerate(batches)", True),
        ("batches = enumerate(iter(data.stream))", True),
        ("first, batches = next(data.stream), data.stream", True),
        ("next(\n  batches := iter(data.stream)\n)", True),
        ("iter = lambda each: (next(each), each)[1]\nbatches = iter(data.stream)", True),
    ],
)
def test_another_name_for_an_iterator_is_no_read_unless_the_top_uses_it(top, is_read, in_function):
    assert reads_stream(top, in_function=in_function) == is_read


def test_another_name_for_an_iterator_that_the_loop_has_made_is_a_read():
    assert reads_stream("batches = iter(data.stream)", in_function=True, is_old=False)


def test_the_lines_of_a_training_loop_do_not_count_in_a_function_either():
    assert not reads("report(plain)", lambda file, line: file != __file__)


@pytest.mark.parametrize(
    ("top", "counts"),
    [
        ("if not epoch:\n  read()\nelse:\n  here()", False),
        ("if not epoch:\n  read()\n  continue\nhere()", False),
        ("match epoch:\n  case 0:\n    read()\n  case _:\n    here()", False),
        ("if not epoch:\n  read()\nhere()", True),
        ("for phase in range(2):\n  if not phase:\n    read()\n  else:\n    here()", True),
        ("try:\n  read()\n  1 / 0\nexcept ZeroDivisionError:\n  here()", True),
        ("with suppress(ZeroDivisionError):\n  while True:\n    read()\n    1 / 0\nhere()", True),
        ("def helper():\n  read()\nhere()", True),
    ],
)
def test_a_line_of_an_epoch_counts_only_if_it_leads_to_the_inner_loop(top, counts):
    lines = ["for epoch in range(2):", *(f"  {line}" for line in top.splitlines())]
    bypassed = set()

    def here():
        frame = sys._getframe(1)
        bypassed.update(bypassed_lines(frame.f_code, frame.f_lasti, 2))

    exec("\n".join(lines), {"here": here, "read": lambda: None, "suppress": suppress})
    assert {number not in bypassed for number, line in enumerate(lines, 1) if "read" in line} == {counts}
