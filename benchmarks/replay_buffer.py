"""Measures a snapshot and a restore of a replay buffer, and a snapshot beside data that training does not change.

    python benchmarks/replay_buffer.py 40000 400000

The times are CPU seconds for the variables alone, without the copy into shared memory.
"""

from __future__ import annotations

import argparse
import collections
import time
from collections.abc import Callable
from typing import Any

import numpy as np
import torch

from seamark._state.encoding import pack
from seamark._state.variables.baseline import Baseline
from seamark._state.variables.scopes import Scopes
from seamark._state.variables.variables import Variables

Transition = collections.namedtuple("Transition", "state action reward next_state done")
STATES: dict[str, Callable[[], Any]] = {"arrays": lambda: np.zeros(8, np.float32), "tensors": lambda: torch.zeros(8)}
DATA: dict[str, Callable[[int], Any]] = {
    "paths with labels": lambda count: [(f"{number}.jpg", number % 10) for number in range(count)],
    "dicts": lambda count: [{"tokens": [number, 1, 2], "label": 0} for number in range(count)],
    "rows of 1 kB in an array": lambda count: np.ones((count, 250), np.float32),
}


def variables_of(root: object) -> Variables:
    variables = Variables(Baseline(Scopes(has_loop=False), {"root": root}, lambda _: False))
    variables.leave_to_state([], [])
    return variables


def timed(function: Callable[..., Any], *arguments: Any, **options: Any) -> tuple[Any, float]:
    began = time.process_time()
    result = function(*arguments, **options)
    return result, time.process_time() - began


def measure_buffer(kind: str, count: int) -> None:
    memory = collections.deque[Transition](maxlen=count)
    saving = variables_of(memory)
    states = [STATES[kind]() for _ in range(count + 1)]
    memory.extend(Transition(states[at], at % 2, at / 3, states[at + 1], False) for at in range(count))
    state, snapshot = timed(saving.packed, tuple)
    size = sum(tensor.nbytes for tensor in pack(state)[1])
    loading = variables_of(collections.deque(maxlen=count))
    _, restore = timed(loading.load, state, lambda: None, is_other_rank=False)
    print(f"{count} transitions of {kind}: snapshot {snapshot:.2f} s, restore {restore:.2f} s, {size / 1e6:.1f} MB")


def measure_unchanged(kind: str, count: int) -> None:
    data = DATA[kind](count)
    variables, start = timed(variables_of, data)
    snapshots = [timed(variables.packed, tuple)[1] for _ in range(7)]
    print(f"{count} unchanged {kind}: start {start:.2f} s, snapshots {min(snapshots):.3f} to {max(snapshots):.3f} s")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("counts", type=int, nargs="+")
    for count in parser.parse_args().counts:
        for kind in STATES:
            measure_buffer(kind, count)
        for kind in DATA:
            measure_unchanged(kind, count)


if __name__ == "__main__":
    main()
