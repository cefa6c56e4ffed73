"""`Census`, which finds what the snapshots of one training loop lack."""

from __future__ import annotations

import functools
import threading
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from concurrent.futures import Future
from typing import Any, Protocol

from seamark._state.census import handovers, rule
from seamark._state.census.feeds import Feeds
from seamark._state.census.handovers import HANDOVERS, Work
from seamark._state.census.iterators import NewIterators, OldIterators, Taker, sources_of
from seamark._state.census.rule import SETUP, CensusFinding, Intake, Unfinished
from seamark._state.census.simulators import is_simulator, simulators_among
from seamark._state.known_losses import note_obstacle
from seamark._state.loaders.batches import Epoch
from seamark._state.variables import input_files, kinds, leave_out
from seamark._state.variables.baseline import Baseline, Path, shown
from seamark._worker.activity.steps import STEPS
from seamark._worker.errors.suspects import SUSPECTS
from seamark._worker.stops.preemption import has_sigterm

POLL = 0.002


class Counter(Protocol):
    """Counts the items of the script's iterators, so that snapshots have their positions."""

    def has(self, iterator: Any) -> bool:
        """Whether a resume brings this iterator to its position."""

    def takers(self) -> Iterable[Taker]:
        """Returns the counted iterators, which may take their items from others."""


class LoopStart:
    """What the census has to know about the moment at which a loop starts."""

    def __init__(self, baseline: Baseline) -> None:
        self.baseline = baseline
        self.at = time.monotonic()
        self.old_iterators = OldIterators(baseline)
        self.new_iterators = NewIterators(baseline)
        self.feeds = Feeds(baseline)


class Census:
    """Finds what the snapshots of one training loop lack. It does nothing before `begin`.

    Attributes:
        counter: None if the script's calls of ``next()`` are not seen.
        loops: returns the running loops and the loaders whose positions are saved, besides the present epoch.
        attributes: returns what a trainer's loop has put into attributes that are no variables, as `take` needs it.
        streams: returns the monotonic time and the step at which each open stream was opened, by its name.
    """

    def __init__(self) -> None:
        self.counter: Counter | None = None
        self.loops: Callable[[], Iterable[Taker]] = tuple
        self.attributes: Callable[[], Iterable[tuple[Path, Any]]] = tuple
        self.streams: Callable[[], Mapping[str, tuple[float, int]]] = dict
        self._start: LoopStart | None = None
        self._has_taken = False
        self._put_off_at: float | None = None
        self._given_up: set[str] = set()
        """The names of the work that a snapshot has waited for in vain."""

    def begin(self, start: LoopStart) -> None:
        """Begins to follow the loop of the calling thread, and reports its simulators."""
        self._start = start
        handovers.install()
        HANDOVERS.thread = threading.get_ident()
        nodes = start.baseline.nodes.values()
        simulators = dict.fromkeys(filter(is_simulator, nodes))
        _note_simulators([shown(node.path) for node in simulators])
        # What a dataset reads is a part of its loader's position.
        _suspect_inputs((node.path, node.get()) for node in nodes if not node.is_data_set and node not in simulators)

    # --- work in the background ----------------------------------------------------------------------------

    def puts_off_snapshot(self) -> bool:
        """Whether the training should go on without a snapshot, until its work in the background is finished."""
        if not (work := self._unfinished()):
            self._put_off_at = None
            return False
        now = time.monotonic()
        self._put_off_at = self._put_off_at or now
        return rule.puts_off_snapshot(_described(work), now - self._put_off_at, has_sigterm=has_sigterm())

    def wait_for_work(self) -> None:
        """Waits for the work in the background, and reports what stays unfinished. Call it before a snapshot."""
        began = time.monotonic()
        while work := self._unfinished():
            if time.monotonic() - began >= rule.seconds_to_wait(_described(work), has_sigterm=has_sigterm()):
                break
            time.sleep(POLL)
        self._put_off_at = None
        for each in work:
            self._given_up.add(each.name)
            note_obstacle(rule.obstacle_of(CensusFinding(f"{each.name}, whose work is unfinished", SETUP), None))

    def _unfinished(self) -> list[Work]:
        work = HANDOVERS.unfinished(self._start.at) if self._start else []
        return [each for each in work if each.name not in self._given_up]

    # --- the findings --------------------------------------------------------------------------------------

    def take(self, unsaved: Collection[tuple[Path, Any]], epoch: Epoch[Any] | None) -> None:
        """Reports the obstacles to a resume from the snapshot that has just been packed.

        Args:
            unsaved: the objects that the loop has put into variables, and that the snapshot lacks, with their paths.
            epoch: the batches of the present epoch, or None between two epochs.
        """
        if (start := self._start) is None:
            return
        # The last batch belongs to the next step. With several batches in a step, the true start is later.
        epoch_start = STEPS.ended - max(epoch.taken - 1, 0) if epoch else None
        unsaved = [*unsaved, *self.attributes()]
        _suspect_inputs(unsaved)
        if not self._has_taken:
            self._has_taken = True
            # The baseline lacks what only the header of a loop uses.
            for _, iterable in self.loops():
                others = (thing for thing in sources_of(iterable).values() if not start.baseline.node_of(thing))
                _note_simulators(simulators_among(others))
        sources = functools.cache(functools.partial(self._sources, epoch))

        def taker_of(thing: Any) -> object:
            return next((taker for taker, ids in sources() if id(thing) in ids), None)

        findings = [
            *start.old_iterators.uncounted(self._is_counted, taker_of),
            *start.new_iterators.uncounted(unsaved, self._is_counted, taker_of),
            *_results(unsaved, taker_of),
            *_queues(start, epoch_start, taker_of),
            *start.feeds.findings(taker_of),
            *self._streams(start),
        ]
        for finding in findings:
            note_obstacle(rule.obstacle_of(finding, epoch_start))

    def _is_counted(self, iterator: Any) -> bool:
        return self.counter is not None and self.counter.has(iterator)

    def _sources(self, epoch: Epoch[Any] | None) -> list[tuple[object, Collection[int]]]:
        """Returns each taker with the ids of the objects from which it takes its items."""
        # A counted iterator comes first, because it may outlive the loops that borrow it.
        takers = [*(self.counter.takers() if self.counter else ()), *self.loops()]
        if epoch:
            takers.append((epoch, epoch.loader))
        return [(taker, sources_of(iterable)) for taker, iterable in takers]

    def _streams(self, start: LoopStart) -> Iterator[CensusFinding]:
        for name, (opened_at, step) in self.streams().items():
            yield CensusFinding(f"the file {name}, which stays open", step if opened_at >= start.at else SETUP)


def _described(work: Iterable[Work]) -> list[Unfinished]:
    return [Unfinished(time.monotonic() - each.at, each.is_of_each_step) for each in work]


def _results(unsaved: Iterable[tuple[Path, Any]], taker_of: Callable[[Any], object]) -> Iterator[CensusFinding]:
    for path, thing in unsaved:
        if type(thing) is Future and thing in HANDOVERS.unread and _has_result(thing) and taker_of(thing) is None:
            yield CensusFinding(f"the result of the pool's task in {shown(path)}", HANDOVERS.unread[thing])


def _queues(start: LoopStart, epoch_start: int | None, taker_of: Callable[[Any], object]) -> Iterator[CensusFinding]:
    for channel, taken in list(HANDOVERS.taken.items()):
        # Until a loop has made its first update, the calls of its iterable look like those of its body.
        taken.counts = taken.counts and taker_of(channel) is None
        node = start.baseline.node_of(channel)
        if not taken.counts or taken.at < start.at or (node and leave_out.left_out().covers_path(node.path)):
            continue
        intake = Intake(taken.first_step, taken.last_step, node is not None, _has_items(channel), taken.sends)
        if rule.feeds_loop(intake, epoch_start):
            cause = f"the thread or process whose items {taken.place} takes"
            yield CensusFinding(cause, SETUP if node else taken.first_step)


def _has_result(future: Future[Any]) -> bool:
    return future.done() and not future.cancelled() and future.exception() is None and future.result() is not None


def _has_items(channel: Any) -> bool:
    """Whether items are waiting in a queue or a pipe."""
    try:
        return not channel.empty() if hasattr(channel, "empty") else bool(channel.poll())
    except (OSError, ValueError):  # it is closed
        return False


def _note_simulators(names: list[str]) -> None:
    """Reports simulators as an obstacle, and to the verdict of a run that is too long for a replay."""
    SUSPECTS.add_simulators(names)
    if names:
        note_obstacle(rule.obstacle_of(CensusFinding(f"the state of the simulator in {names[0]}", SETUP), None))


def _suspect_inputs(things: Iterable[tuple[Path, Any]]) -> None:
    """Names the inputs to the verdict. The script may read them in ways that the census does not see."""
    paths = [path for path, thing in things if kinds.is_input(thing) and not input_files.is_input_file(thing)]
    SUSPECTS.add_possible(map(shown, paths), "snapshots don't contain the position of a queue, a pipe or a socket")
