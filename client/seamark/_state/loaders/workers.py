"""Captures and restores the state of DataLoader workers.

A worker reports its RNG states with each batch, and whether loading changes its dataset (``drift``). One that serves
several epochs is also asked for these changes between two epochs (``worker_changes``). A resume starts from them, and
loads all batches of the epoch again.
"""

from __future__ import annotations

import contextlib
import dataclasses
import queue
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from typing import TYPE_CHECKING, Any, NamedTuple

from torch.utils.data import IterableDataset, get_worker_info

from seamark._base.ladder import Obstacle, Rung
from seamark._state.known_losses import note_obstacle
from seamark._state.loaders.counters import epoch_counters_in, generators_in
from seamark._state.loaders.drift import Drift
from seamark._state.random_numbers import global_generators, set_state, state_of
from seamark._torch import data_loader
from seamark._worker.errors.suspects import SUSPECTS

if TYPE_CHECKING:
    from seamark._state.loaders.worker_changes import WorkerChanges

States = dict[str, Any]
"""By name, the states of the generators that were used. Most workers use none or one."""
CHANGES = " changes"
"""The key under which a worker's *whole* states have the changes in its dataset, if there are any."""


class Generators:
    """Tracks how a set of RNGs has changed since this object was created."""

    def __init__(self, generators: Mapping[str, Any]) -> None:
        self._generators = generators
        self._first = {name: state_of(generator) for name, generator in generators.items()}

    def states(self) -> States:
        """Returns the current states of the RNGs that have changed."""
        if not self._generators:
            return {}
        now = ((name, state_of(generator)) for name, generator in self._generators.items())
        return {name: state for name, state in now if state != self._first[name]}

    def put_back(self, states: States) -> None:
        """Loads ``states`` from identically initialized RNGs. RNGs without an entry return to their initial state."""
        for name, generator in self._generators.items():
            set_state(generator, states.get(name, self._first[name]))


class WorkerState(Generators):
    """A worker's RNGs, the epoch counters in its copy of the dataset, and its other changes in that copy.

    Args:
        is_lasting: whether the worker serves several epochs.
    """

    def __init__(self, dataset: object, collate: object, *, is_lasting: bool) -> None:
        super().__init__(global_generators() | generators_in(dataset))
        is_stream = isinstance(dataset, IterableDataset)
        # The script's set_epoch() does not reach a lasting worker, but it would reach a new one.
        self._counters = epoch_counters_in(dataset) if is_stream or is_lasting else {}
        self._drift = None if is_stream else Drift([dataset, collate], self._has_changed_data)
        self._error = ""
        self._changes: WorkerChanges | None = None
        if is_lasting:
            # Other workers start in each epoch, and would spend the time of this import each time.
            from seamark._state.loaders.worker_changes import WorkerChanges

            with self._giving_up():
                saved_apart = set(map(id, self._generators.values()))
                self._changes = WorkerChanges({"dataset": dataset, "collate": collate}, saved_apart)

    def _has_changed_data(self) -> bool:
        with self._giving_up():
            if self._changes and self._changes.has_changed_data():
                return True
        return bool(self._error)

    def report_after_batch(self, seconds: float) -> WorkerReport:
        """Returns the report for a batch that has taken this long to load."""
        if self._drift:
            self._drift.after_batch()
        report = WorkerReport(get_worker_info().id, self.states(), seconds)
        report.has_drift = self._drift is not None and self._drift.is_found
        return report

    def whole_report(self, *, has_ended: bool) -> WorkerReport:
        """Returns a report that has the changes in the dataset too."""
        report = WorkerReport(get_worker_info().id, self.states(), has_ended=has_ended)
        with self._giving_up():
            report.changes = self._changes.packed() if self._changes else b""
        report.error = self._error
        return report

    @contextlib.contextmanager
    def _giving_up(self) -> Iterator[None]:
        """Stops saving the changes after an error, which must not end the worker. It becomes an obstacle."""
        try:
            yield
        except Exception as error:
            self._changes = None
            self._error = repr(error)

    def states(self) -> States:
        now = {path: owner.get(name) for path, (owner, name) in self._counters.items()}
        return super().states() | {path: value for path, value in now.items() if type(value) is int}

    def put_back(self, states: States) -> None:
        super().put_back(states)
        for path in self._counters.keys() & states.keys():
            owner, name = self._counters[path]
            owner[name] = states[path]
        if self._changes and CHANGES in states:
            with self._giving_up():
                self._changes.load(states[CHANGES])


class LoadedBatch(NamedTuple):
    """A batch together with its worker's report. torch's ``pin_memory`` thread still finds the batch inside."""

    batch: Any
    report: WorkerReport


@dataclasses.dataclass
class WorkerReport:
    """What a worker tells with a batch, at the end of its stream, or when it is asked.

    Attributes:
        seconds: the batch's loading time.
        has_drift: whether loading changes the dataset.
        changes: as ``WorkerChanges.packed`` returns them. A batch comes without them.
        error: why the worker has given up saving them, if it has.
    """

    worker: int
    states: States
    seconds: float = 0.0
    has_ended: bool = False
    has_drift: bool = False
    changes: bytes = b""
    error: str = ""


@dataclasses.dataclass(frozen=True)
class _Question:
    """A task that asks a worker for its whole states. ``mark`` is the number of the tasks of all workers before it."""

    mark: int


class Workers:
    """The main process's record of one iterator's workers. Persistent workers serve several passes.

    Attributes:
        is_lasting: whether they serve several epochs.
        latest: each worker's RNG states as of its most recent result.
        has_drift: whether loading changes their datasets, so that fast-forwarding may skip no batch.
        tasks: the number of tasks that they were given. The pass counts them.
    """

    def __init__(self, loader: Any, *, is_endless: bool = False) -> None:
        self.count: int = loader.num_workers
        self.is_lasting = bool(self.count and (is_endless or loader.persistent_workers))
        self.latest: dict[int, States] = {}
        self.has_drift = False
        self.tasks = 0
        self._name = f"the workers that load {type(loader.dataset).__name__}"
        self._ended: dict[int, States] = {}
        """The whole states of the workers whose streams have ended."""
        self._answers: dict[int, dict[int, States]] = {}
        """By the mark of each recent question, the whole states of the workers that have answered it."""
        self._outdated: set[int] = set()
        """The indices of the tasks that were in flight when the workers were sent new RNG states."""
        self._arrived: deque[tuple[Any, Any]] = deque()
        self._is_reporting = False

    def ask_for_reports(self, iterator: Any) -> None:
        """Makes the workers attach a `WorkerReport` to each batch. Call it before their first task is queued."""
        if self.count and not self._is_reporting:
            self._is_reporting = True
            data_loader.end_promptly(iterator)
            for number in range(self.count):
                data_loader.send(iterator, number, _Message(_begin_reporting, self.is_lasting))

    def tell(self, iterator: Any, states: Mapping[int, States]) -> None:
        """Sends states to the workers, which apply them after finishing their queued tasks."""
        self.ask_for_reports(iterator)
        self.latest = without_changes(states)
        self._outdated = set(data_loader.unanswered(iterator) if self.count else ())
        self._answers.setdefault(self.tasks, {number: states.get(number, {}) for number in range(self.count)})
        for number in range(self.count):
            data_loader.send(iterator, number, _Message(_put_back, states.get(number, {})))

    def receive(self, iterator: Any, original: Callable[[Any], Any]) -> tuple[Any, Any, WorkerReport | None]:
        """Receives a worker's result. Returns the task index, the data that torch expects, and the report."""
        while not self._arrived:
            self._note(*original(iterator))
        order, answer = self._arrived.popleft()
        if not isinstance(answer, LoadedBatch):
            return order, answer, None
        report = answer.report
        return order, data_loader.end_of_stream(report.worker) if report.has_ended else answer.batch, report

    def ask(self, iterator: Any) -> int:
        """Asks the workers for the whole states that they have after their queued tasks. Returns the question's mark.

        A worker ignores the question if its stream ends before, so the tasks of a stream must be done.
        """
        if self.tasks not in self._answers:
            self._answers[self.tasks] = dict(self._ended)
            for number in set(range(self.count)) - self._ended.keys():
                question = _Question(self.tasks)
                data_loader.send(iterator, number, (question, question))
        return self.tasks

    def answers(self, iterator: Any, mark: int) -> dict[int, States]:
        """Waits for the answers to a question, and forgets those to earlier ones."""
        self._answers = {each: answers for each, answers in self._answers.items() if each >= mark}
        while len(self._answers[mark]) < self.count:
            self._note(*data_loader.receive(iterator))
        return dict(sorted(self._answers[mark].items()))

    def settled_states(self, iterator: Any) -> dict[int, States]:
        """Waits for all prefetched batches, and returns the whole states that start the next pass."""
        if not self._is_reporting:
            return {}
        waiting = data_loader.unanswered(iterator)
        while any(
            waiting[order] not in self._ended for order in waiting.keys() - {order for order, _ in self._arrived}
        ):
            self._note(*data_loader.receive(iterator))
        return self.answers(iterator, self.ask(iterator))

    def forget_pass(self) -> None:
        """Drops the batches that the last pass has not used."""
        self._arrived.clear()
        self._ended.clear()
        self._outdated.clear()

    def _note(self, order: Any, answer: Any) -> None:
        if not isinstance(order, _Question):
            self._arrived.append((order, answer))
        elif not isinstance(answer, LoadedBatch):
            # The worker has answered its first task with the error of its worker_init_fn.
            answer.reraise()
        if not isinstance(answer, LoadedBatch) or order in self._outdated:
            return
        report = answer.report
        self.has_drift |= report.has_drift
        if report.error:
            SUSPECTS.add_possible([self._name], f"the changes in their datasets are not saved: {report.error}")
            # They may be a mere cache. If they are not, even the anchor lacks those of the earlier epochs.
            note_obstacle(Obstacle(f"the changes of {self._name}", Rung.REPLAY, is_certain=False))
        whole = report.states | {CHANGES: report.changes} if report.changes else report.states
        if isinstance(order, _Question):
            self._answers.get(order.mark, {})[report.worker] = whole
            return
        self.latest[report.worker] = report.states
        if report.has_ended:
            self._ended[report.worker] = whole


def without_changes(states: Mapping[int, States], above: int = 0) -> dict[int, States]:
    """Returns the states of each worker without the changes in its dataset, if these have ``above`` that many bytes."""
    return {
        number: {key: state for key, state in each.items() if key != CHANGES or len(state) <= above}
        for number, each in states.items()
    }


# --- in a worker -------------------------------------------------------------------------------------------

_own: WorkerState | None = None


class _Message:
    """A call that a DataLoader worker makes when it unpickles this object.

    It therefore also reaches workers that were spawned or are already running.
    """

    def __init__(self, function: Callable[[Any], None], argument: Any) -> None:
        self._call = function, argument

    def __reduce__(self) -> tuple[Any, ...]:
        return _take_message, self._call


def _take_message(function: Callable[[Any], None], argument: Any) -> None:
    function(argument)
    # The worker takes this for a timeout, and goes on waiting for an order.
    raise queue.Empty


def _begin_reporting(is_lasting: bool) -> None:
    global _own
    if _own is None:
        _own = own = WorkerState(get_worker_info().dataset, data_loader.collate_of_worker(), is_lasting=is_lasting)
        data_loader.wrap_answers(_answer, lambda _: LoadedBatch(None, own.whole_report(has_ended=True)))


def _put_back(states: States) -> None:
    assert _own is not None
    _own.put_back(states)


def _answer(task: object, load: Callable[[], Any]) -> LoadedBatch:
    assert _own is not None
    if isinstance(task, _Question):
        return LoadedBatch(None, _own.whole_report(has_ended=False))
    began = time.monotonic()
    batch = load()
    return LoadedBatch(batch, _own.report_after_batch(time.monotonic() - began))
