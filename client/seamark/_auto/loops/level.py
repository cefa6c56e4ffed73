"""Tracks one execution of a loop in the script, and its position in its iterable."""

from __future__ import annotations

import contextlib
import io
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from typing import Any, cast

import torch

from seamark._auto.loops.lent import Loans
from seamark._auto.loops.rewriting import Site
from seamark._auto.loops.start import Start
from seamark._state.encoding import NotCopied, from_bytes, to_bytes
from seamark._state.loaders.batches import Epoch
from seamark._state.loop_position import packed_position, unpacked_position
from seamark._state.random_numbers import get_random_numbers
from seamark._state.schema import Position
from seamark._state.variables.kinds import attributes_of
from seamark._state.variables.variables import Omitted
from seamark._torch.group import on_all_ranks, own_rank, world_size
from seamark._torch.hooks import autograd_nodes

Saved = Mapping[str, Any]
"""The saved state of a loop, as returned by `Level.packed`."""


class Source:
    """The iterable expression in a loop's header. It is reevaluated if fast-forwarding needs a second try.

    Attributes:
        evaluate: returns the result of the expression.
        value: the result of the expression, once evaluated.
        first_number: the start of ``value``, if it is a range.
        loans: the iterators in ``value`` that outlive the loop.
    """

    def __init__(self) -> None:
        self.evaluate: Callable[[], Any] = tuple
        self._is_fresh = False
        self.first_number: int | None = None
        self.loans = Loans()

    def prepare(self) -> None:
        """Evaluates the loop's iterable expression for the next pass."""
        if self.loans.is_wanted is not None:
            self.loans.clear()
        value = self.evaluate()
        # A progress bar has the range as its attribute.
        numbers = value if type(value) is range else attributes_of(value).get("iterable")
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
        # A configuration may take any attribute for a key, and then create it or raise KeyError.
        if "value" in vars(self) and name in _OF_LOADERS and not issubclass(type(self.value), dict):
            with contextlib.suppress(Exception):
                return getattr(self.value, name)
        raise AttributeError(name)


_OF_LOADERS = {
    "state_dict", "load_state_dict", "use_stateful_dataloader", "dataset", "batch_sampler", "batch_size", "num_workers"
}  # fmt: skip


class _LoopItems(Epoch[Any]):
    """The items of a loop, whose epoch begins with the evaluation of the loop's header."""

    @contextlib.contextmanager
    def beginning(self) -> Iterator[None]:
        """Context manager for evaluating the header and creating the iterator, which may shuffle or start a pass."""
        states = get_random_numbers()
        with self._passes.taking():
            yield
        self._position = self._position._replace(random_numbers=states)

    @property
    def _loans(self) -> Loans:
        return cast(Source, self._loader).loans

    def position(self) -> Position:
        """Returns the position. Fast-forwarding repeats only the last item of a borrowed iterator."""
        found = super().position()
        return found._replace(digests={}) if self._loans else found

    def _loading_seconds(self) -> float:
        return 0.0 if self._loans else super()._loading_seconds()


class Level:
    """One execution of a ``for`` or ``while`` loop, at one level of the script's nested loops.

    Attributes:
        number: how often this loop ran before, within the enclosing training loop's current iteration, or else outside
            training.
        number_in_parent: the count within the enclosing iteration, kept until it is known whether the enclosing loop
            trains.
        counted: the number of iterations, while they are only counted and not tracked.
        start: the script's objects when the loop started, if it may become an outermost training loop.
        trains: whether one of the run's optimizers has stepped inside the loop.
        entry, top: the small values of the state before the loop's header was evaluated, and before the current
            iteration. None before the first update, because a restarted process then has the same values anyway.
        omitted: the variables that ``top`` lacks; None if it needs no check.
        omitted_workers: names the loaders that were used since ``top``, which lacks the changes of their workers.
        checked_after: the number of ``ended`` loops at the latest check of the code before the running inner loop.
        variables: only the small variables, saved instead of ``top``. They suffice to repeat the last iteration.
        has_older_variables: whether ``variables`` is from an earlier iteration, because the current one was not known
            to be the last.
        ended: the saved states of the inner training loops that have finished in the current iteration.
        saved: the state to fast-forward this loop to, while a restarted process is resuming.
    """

    def __init__(self, site: Site, number: int) -> None:
        self.site, self.number, self.source = site, number, Source()
        self.items = _LoopItems(self.source, 0, own_rank(), f"the loop at {site}")
        self.items.loop = site.name
        self.number_in_parent = self.counted = 0
        self.start: Start | None = None
        self.trains = self.has_inner = self.has_older_variables = self.is_exhausted = False
        self.entry: bytes | None = None
        self.top: bytes | None = None
        self.omitted: Omitted | None = None
        self.omitted_workers: Callable[[], dict[int, str]] = dict
        self.checked_after: int | None = None
        self.variables: dict[str, Any] | None = None
        self.ended: list[bytes] = []
        self.executions = Counter[str]()
        """How often each inner loop has run in the current iteration, by site name."""
        self.to_warm: set[str] = set()
        self.saved: Saved | None = None
        self.planned: dict[tuple[str, int], list[Saved]] = {}
        """The saved inner loops that this iteration must reach, each with its nested loops, by site and number."""
        self.stepped: dict[int, int] = {}
        """The iteration in which each optimizer stepped, by id, while this loop counts as part of a single step."""
        self.weights: set[int] = set()
        """The weight digests that ``unseen_updates`` has collected since the last update."""
        self._yields_optimizers, self._nodes_at_entry = False, autograd_nodes()

    @property
    def key(self) -> tuple[str, int]:
        """The site's name and `number`, which identify this execution in another attempt."""
        return self.site.name, self.number

    def close(self) -> None:
        """Releases the iterable, its iterator and the script's frame. Call it when the loop exits."""
        self.items.close()
        self.source.loans.clear()
        self.source.evaluate, self.start = tuple, None
        vars(self.source).pop("value", None)

    def note_first_item(self, item: object) -> None:
        """Detects whether the loop iterates over optimizers, directly or via ``zip``, ``enumerate`` or ``items``."""
        if type(item) is tuple:
            for part in item:
                self.note_first_item(part)
        self._yields_optimizers |= issubclass(type(item), torch.optim.Optimizer)

    def is_part_of_step(self, optimizer: object, parent: Level | None) -> bool:
        """Whether this loop, in which an optimizer is about to step, only applies the updates of a single step.

        Such a loop iterates over optimizers or follows the forward pass, and no optimizer steps in more than one of its
        iterations.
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
        """Returns the loop's position and state as plain data. The format is stored in checkpoints."""
        return {
            "site": self.site.name,
            "number": self.number,
            "first number": self.source.first_number,
            "position": packed_position(self.items),
            "entry": self.entry,
            "top": self.top,
            "ended": list(self.ended),
        } | ({"loans": self.source.loans.packed()} if self.source.loans else {})

    def packed_at_end(self, final: dict[str, Any] | None) -> bytes:
        """The saved state of a loop that has ended. A new process repeats its last iteration.

        If that iteration gets older variables, ``final`` has those for the code after the loop.
        """
        try:
            return to_bytes(self.packed() | {"variables": self.variables, "final variables": final})
        except NotCopied:  # the state of a loader may have any objects
            return to_bytes(self.packed() | {"position": tuple(self.items.position()._replace(states={}))})

    def plan(self, plan: list[Saved]) -> None:
        """Prepares to resume from ``plan[0]``. The remaining entries are the loops nested inside this one."""
        self.saved = saved = plan[0]
        self.entry, self.top, self.ended, self.trains = saved["entry"], saved["top"], list(saved["ended"]), True
        numbered = enumerate(saved["ended"], 1)
        inner = [[from_bytes(ended) | {"has_ended": True, "ended as": count}] for count, ended in numbered]
        if plan[1:]:
            inner.append(plan[1:])
        self.planned = {(found[0]["site"], found[0]["number"]): found for found in inner}
        self.has_inner = bool(inner or self.top)

    def go_to(self, saved: Saved, later_state: Callable[[], object]) -> list[Any]:
        """Skips the completed iterations, and returns the saved iteration's item like ``Epoch.go_before_last``."""
        self.source.first_number, position = saved["first number"], Position(*saved["position"])
        self.source.loans.expect(saved.get("loans", []))
        has_other_ranks = position.passes and position.division and position.division[0] != world_size()
        repeats = 0 if saved.get("is_over") else 1
        # In all other cases, the items find out with the first of them whether the batch size has changed.
        if position.states or has_other_ranks:
            self.source.prepare()
            position = unpacked_position(saved["position"], self.source, repeats=repeats, call=self.items.call)
        if not repeats:
            position = position._replace(is_last_unused=False)
        self.items.names_resizing = not saved.get("has_ended")
        # What the iterable prints about these turns, the first process has printed already.
        with contextlib.redirect_stdout(io.StringIO()):
            last = self.items.go_before_last(position, on_all_ranks, later_state)
        self.source.loans.expect(None)
        return last
