"""Uses loops in ways that rewriting could change, before, in and after a training. Each probe asserts what Python does.

A loop that is never seen to train runs without hooks after a few executions, so each place has its own process.
"""

import multiprocessing
import sys
import warnings
import weakref

import torch
from parts import build, update
from torch.utils.data import DataLoader

seen = []


class Thing:
    pass


class Failing:
    def __init__(self, method, error):
        self.method, self.error = method, error

    def __iter__(self):
        seen.append("iter")
        if self.method == "iter":
            raise self.error
        return self

    def __next__(self):
        raise self.error


def raised(items):
    try:
        for step in items():
            seen.append(step)
    except BaseException as error:
        return error
    return None


def probe_the_header_runs_in_the_frame_of_its_loop():
    frame, shard_2, number = sys._getframe(), [7], 2  # noqa: F841 - eval reads it
    for step in [sys._getframe() is frame, *eval(f"shard_{number}")]:
        seen.append(step)
    assert seen == [True, 7]


def probe_a_warning_of_the_header_names_the_caller_of_the_function():
    def evaluate():
        for step in [warnings.warn("old", stacklevel=2)]:
            seen.append(step)

    with warnings.catch_warnings(record=True, action="always") as caught:
        evaluate()
    assert caught[0].lineno == sys._getframe().f_lineno - 1


def probe_stop_iteration_of_the_header_passes():
    assert type(raised(iter(()).__next__)) is StopIteration


def probe_stop_iteration_of_iter_passes():
    error = StopIteration()
    assert (raised(lambda: Failing("iter", error)), seen) == (error, ["iter"])


def probe_an_error_of_next_passes():
    error = KeyError()
    assert (raised(lambda: Failing("next", error)), seen, error.__context__) == (error, ["iter"], None)


def probe_no_attribute_of_the_iterable_is_created():
    class Settings(dict):
        def __getattr__(self, name):
            return self.setdefault(name, Settings())

    for step in Settings(rate=1):
        seen.append(step)
    assert seen == ["rate"]


def probe_del_frees_each_item():
    for batch in (Thing() for _ in range(4)):
        reference = weakref.ref(batch)
        del batch
        assert reference() is None


def probe_the_end_of_a_loop_frees_its_iterable():
    things = [Thing(), Thing()]
    reference = weakref.ref(things[1])
    for step in things:
        seen.append(step is None)
        break
    del things
    assert reference() is None


def probe_break_closes_a_generator():
    def items():
        try:
            yield from range(5)
        finally:
            seen.append("closed")

    for step in items():
        if step == 2:
            break
        seen.append(step)
    assert seen == [0, 1, "closed"]


def probe_else_runs_unless_a_loop_breaks():
    for last in (2, 9):
        step = 0
        while step < 4:
            step += 1
            if step == last:
                break
            seen.append(step)
        else:
            seen.append("else")
    assert seen == [1, 1, 2, 3, 4, "else"]


def probe_variables_keep_their_order():
    first, second = [1], [2]
    for step in first:
        second.append(step)
    assert list(locals()) == ["first", "second", "step"]


def probe_persistent_workers_end_with_their_loop():
    for batch in DataLoader(range(3), num_workers=1, persistent_workers=True):
        batch.item()
    assert not multiprocessing.active_children()


def probe_persistent_workers_end_with_their_iterator():
    loader = DataLoader(range(3), num_workers=1, persistent_workers=True)
    batches = iter(loader)
    next(batches)
    del loader
    assert next(batches) == 1
    del batches
    assert not multiprocessing.active_children()


def probe_an_iterator_takes_its_data_set_along():
    reference = weakref.ref(rows := torch.ones(3))
    batches = iter(DataLoader(rows))
    next(batches)
    del rows, batches
    assert reference() is None


def probe_an_iterator_takes_its_container_along():
    for make in (lambda thing: [1, thing], lambda thing: {1: 1, 2: thing}.values()):
        reference = weakref.ref(thing := Thing())
        items = iter(make(thing))
        next(items)
        del thing, items
        assert reference() is None


def run_probes(place):
    if place == sys.argv[1]:
        [(seen.clear(), probe()) for name, probe in list(globals().items()) if name.startswith("probe_")]


model, optimizer = build()
run_probes("before")
for number in range(6):
    update(optimizer, model(torch.randn(4, 4)).square().mean())
    run_probes(f"step {number}")
run_probes("after")
