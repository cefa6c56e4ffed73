"""Captures and restores the RNG state of DataLoader workers, which report it with each batch."""

from __future__ import annotations

import queue
import time
from collections import deque
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from torch.utils.data import IterableDataset, get_worker_info

from seamark._state.loaders.counters import epoch_counters_in, generators_in
from seamark._state.random_numbers import global_generators, set_state, state_of
from seamark._torch import data_loader

States = dict[str, Any]
"""By name, the states of the generators that were used. Most workers use none or one."""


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
    """A worker's RNGs, and the epoch counters in its copy of an IterableDataset, such as a WebDataset."""

    def __init__(self, dataset: object) -> None:
        super().__init__(global_generators() | generators_in(dataset))
        self._counters = epoch_counters_in(dataset) if isinstance(dataset, IterableDataset) else {}

    def states(self) -> States:
        now = {path: owner.get(name) for path, (owner, name) in self._counters.items()}
        return super().states() | {path: value for path, value in now.items() if type(value) is int}

    def put_back(self, states: States) -> None:
        super().put_back(states)
        for path in self._counters.keys() & states.keys():
            owner, name = self._counters[path]
            owner[name] = states[path]


class LoadedBatch(NamedTuple):
    """A batch together with its worker's report. torch's ``pin_memory`` thread still finds the batch inside."""

    batch: Any
    report: WorkerReport


class WorkerReport:
    """A worker's RNG states after a batch or at the end of its stream, and the batch's loading time."""

    def __init__(self, seconds: float, *, has_ended: bool = False) -> None:
        assert _own is not None
        self.worker, self.states = get_worker_info().id, _own.states()
        self.seconds, self.has_ended = seconds, has_ended


class Workers:
    """The main process's record of one iterator's workers. Persistent workers serve several passes.

    Attributes:
        latest: each worker's RNG states as of its most recent result.
    """

    def __init__(self, count: int) -> None:
        self.count = count
        self.latest: dict[int, States] = {}
        self._ended: set[int] = set()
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
                data_loader.send(iterator, number, _Message(None))

    def tell(self, iterator: Any, states: Mapping[int, States]) -> None:
        """Sends RNG states to the workers, which apply them after finishing their queued tasks."""
        self.latest, self._outdated = dict(states), set(data_loader.unanswered(iterator) if self.count else ())
        for number in range(self.count):
            data_loader.send(iterator, number, _Message(states.get(number, {})))

    def receive(self, iterator: Any, original: Callable[[Any], Any]) -> tuple[Any, Any, WorkerReport | None]:
        """Receives a worker's result. Returns the task index, the data that torch expects, and the report."""
        order, answer = self._arrived.popleft() if self._arrived else self._noted(*original(iterator))
        if not isinstance(answer, LoadedBatch):
            return order, answer, None
        report = answer.report
        return order, data_loader.end_of_stream(report.worker) if report.has_ended else answer.batch, report

    def settle(self, iterator: Any) -> None:
        """Waits for all prefetched batches, so that `latest` holds the RNG states that start the next pass."""
        waiting = data_loader.unanswered(iterator)
        while any(
            waiting[order] not in self._ended for order in waiting.keys() - {order for order, _ in self._arrived}
        ):
            self._arrived.append(self._noted(*data_loader.receive(iterator)))

    def forget_pass(self) -> None:
        """Drops the batches that the last pass has not used."""
        self._arrived.clear()
        self._ended.clear()
        self._outdated.clear()

    def _noted(self, order: Any, answer: Any) -> tuple[Any, Any]:
        if isinstance(answer, LoadedBatch) and order not in self._outdated:
            self.latest[answer.report.worker] = answer.report.states
            if answer.report.has_ended:
                self._ended.add(answer.report.worker)
        return order, answer


# --- in a worker -------------------------------------------------------------------------------------------

_own: Generators | None = None


class _Message:
    """A message that carries RNG states to a DataLoader worker and takes effect when it is unpickled.

    It therefore also reaches workers that were spawned or are already running.
    """

    def __init__(self, states: States | None) -> None:
        self._states = states

    def __reduce__(self) -> tuple[Any, ...]:
        return _take_message, (self._states,)


def _take_message(states: States | None) -> None:
    global _own
    if _own is None:
        _own = WorkerState(get_worker_info().dataset)
        data_loader.wrap_answers(_answer, lambda _: LoadedBatch(None, WorkerReport(0.0, has_ended=True)))
    if states is not None:
        _own.put_back(states)
    # The worker takes this for a timeout, and goes on waiting for an order.
    raise queue.Empty


def _answer(load: Callable[[], Any]) -> LoadedBatch:
    began = time.monotonic()
    return LoadedBatch(load(), WorkerReport(time.monotonic() - began))
