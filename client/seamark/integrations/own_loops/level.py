"""One execution of a loop of the script, and its position in what it goes through."""

from __future__ import annotations

import contextlib
import io
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch

from seamark._state.encoding import NotCopied, to_bytes
from seamark._state.loaders.batches import Epoch
from seamark._state.loop_position import packed_position, unpacked_position
from seamark._state.schema import Position
from seamark._torch.group import on_all_ranks, own_rank, world_size
from seamark._torch.hooks import autograd_nodes
from seamark.integrations.own_loops.rewriting import Site
from seamark.integrations.own_loops.start import Start

Saved = Mapping[str, Any]
"""What `Level.packed` returns."""


class Source:
    """The expression in a loop's head. It is evaluated again if the way back to a position needs a second try.

    Attributes:
        value: its result, once it is evaluated.
        first_number: the begin of that, if it is a range.
    """

    def __init__(self, evaluate: Callable[[], Any]) -> None:
        self._evaluate, self._is_fresh = evaluate, False
        self.first_number: int | None = None

    def prepare(self) -> None:
        """Evaluates it for the next pass."""
        value = self._evaluate()
        # A progress bar has the range as its attribute.
        numbers = value if type(value) is range else getattr(value, "__dict__", {}).get("iterable")
        if type(numbers) is range and self.first_number not in (None, numbers.start):
            # The script has found a checkpoint of its own, and would begin with a later epoch than the first time.
            numbers = range(self.first_number, numbers.stop, numbers.step)
            value = numbers if type(value) is range else (vars(value).update(iterable=numbers) or value)
        self.value, self._is_fresh = value, True
        self.first_number = numbers.start if type(numbers) is range else None

    def __iter__(self) -> Iterator[Any]:
        if not self._is_fresh and ("value" not in vars(self) or isinstance(self.value, Iterator)):
            self.prepare()
        self._is_fresh = False
        iterator: Iterator[Any] = iter(self.value)
        return iterator

    def __len__(self) -> int:
        return len(self.value)

    def __getattr__(self, name: str) -> Any:
        if "value" in vars(self) and name in _OF_LOADERS:
            return getattr(self.value, name)
        raise AttributeError(name)


_OF_LOADERS = {"state_dict", "load_state_dict", "use_stateful_dataloader", "dataset", "batch_sampler", "batch_size"}


class Level:
    """One execution.

    Attributes:
        number: how often its site had run before, in the present turn of the loop around it or outside of a training.
        number_in_parent: the first of these, while it is not known whether the loop around it trains.
        counted: its turns, while these are only counted.
        start: what the variables led to when it began, if it may become the outermost loop of a training.
        trains: whether an optimizer of the training has stepped inside of it.
        entry, top: the small state before its head was evaluated, and before the present turn; None if that was before
            the first update, so that a new process has it anyway.
        variables: in place of ``top``, only the small variables. That is enough to repeat the last turn.
        has_older_variables: whether these are of an earlier turn, because this one was not known to be the last.
        ended: the training loops inside of the present turn that have ended.
        saved: while a new process is on its way, what it has to do with this loop.
    """

    def __init__(self, site: Site, number: int, evaluate: Callable[[], Any]) -> None:
        self.site, self.number, self.source = site, number, Source(evaluate)
        self.items: Epoch[Any] = Epoch(self.source, 0, own_rank(), f"the loop at {site}")
        self.number_in_parent = self.counted = 0
        self.start: Start | None = None
        self.trains = self.has_inner = self.has_older_variables = self.is_exhausted = False
        self.entry: bytes | None = None
        self.top: bytes | None = None
        self.variables: dict[str, Any] | None = None
        self.ended: list[bytes] = []
        self.executions = Counter[str]()
        """By site, those in the present turn."""
        self.to_warm: set[str] = set()
        self.saved: Saved | None = None
        self.planned: dict[tuple[str, int], list[Saved]] = {}
        """By site and number: the loop that the present turn has to come to, and those inside of it."""
        self.stepped: dict[int, int] = {}
        """While it counts as a part of one step: by the id of an optimizer, the turn in which that has stepped."""
        self.weights: set[int] = set()
        """Digests for ``unseen_updates``, since the last update."""
        self._yields_optimizers, self._nodes_at_entry = False, autograd_nodes()

    def note_first_item(self, item: object) -> None:
        """Finds out whether the loop goes through optimizers, also by ``zip``, ``enumerate`` or ``items``."""
        if type(item) is tuple:
            for part in item:
                self.note_first_item(part)
        self._yields_optimizers |= issubclass(type(item), torch.optim.Optimizer)

    def is_part_of_step(self, optimizer: object, parent: Level | None) -> bool:
        """Whether this loop, in which an optimizer is about to step, only applies the updates of a single step.

        Such a loop goes through optimizers, or the forward pass came before it. And no optimizer steps in two turns.
        """
        follows_forward = parent is not None and parent._nodes_at_entry != self._nodes_at_entry == autograd_nodes()
        # Only the first optimizer decides, because a hook of its step may make nodes too, and on some ranks only.
        if (
            self.trains
            or self.items.has_data_loader
            or not (self._yields_optimizers or follows_forward or self.stepped)
        ):
            return False
        turn = max(self.counted, self.items.taken)
        return self.stepped.setdefault(id(optimizer), turn) == turn

    def packed(self) -> dict[str, Any]:
        """As plain data. It is a stored format."""
        return {
            "site": self.site.name,
            "number": self.number,
            "first number": self.source.first_number,
            "position": packed_position(self.items),
            "entry": self.entry,
            "top": self.top,
            "ended": list(self.ended),
        }

    def packed_at_end(self, final: dict[str, Any] | None) -> bytes:
        """The saved state of a loop that has ended. A new process repeats its last iteration.

        If that iteration gets older variables, ``final`` has those for the code after the loop.
        """
        try:
            return to_bytes(self.packed() | {"variables": self.variables, "final variables": final})
        except NotCopied:  # the state of a loader may have any objects
            return to_bytes(self.packed() | {"position": tuple(self.items.position()._replace(states={}))})

    def go_to(self, saved: Saved, later_state: Callable[[], object]) -> list[Any]:
        """Leaves out the earlier turns. Returns the item of the saved one, as ``Epoch.go_before_last`` does."""
        self.source.first_number, position = saved["first number"], Position(*saved["position"])
        has_other_ranks = position.passes and position.division[0] != world_size()
        if position.states or has_other_ranks:
            self.source.prepare()
        if has_other_ranks:
            position = unpacked_position(saved["position"], self.source, repeats=1, call=f"the loop at {self.site}")
        # What the iterable prints about these turns, the first process has printed already.
        with contextlib.redirect_stdout(io.StringIO()):
            return self.items.go_before_last(position, on_all_ranks, later_state)
