"""Counts how often the check of a resume says "differs" in trainings with the noise of a GPU.

Each attempt is a new process, which resumes under ``seamark.track`` from a snapshot in the job's memory. The verdict is
read from its terminal. A wrong resume loses its state in the first repeated step, when the restore has already checked
itself, so only the comparison with the first pass can find the loss.
"""

from __future__ import annotations

import contextlib
import gc
import os
import re
import traceback
from collections import Counter
from collections.abc import Callable
from typing import Any, NamedTuple, NoReturn

import click
import torch
from torch.utils.data import DataLoader, Dataset

import seamark
from harness.lost_time_report import markdown_table
from seamark._base.environment import MEMORY_FD, STOP_IF_DIFFERENT
from seamark._base.exceptions import RestartAbort
from seamark._base.system_calls import memfd_create
from seamark._worker.host.host_memory import MEMFD_NAME
from training.noisy_models import BFLOAT16, FLOAT32, RECIPES, Batch, Noise, Recipe, train_step

WARM_UP, REPEATED = 300, 12
"""The steps before the first rollback, and those that each resume repeats."""
HOLD = "benchmark"


class Stream(Dataset[Batch]):
    """The batches of a model. ``shift`` moves the position."""

    def __init__(self, model: Any) -> None:
        self.draw, self.shift = model.batch, 0

    def __len__(self) -> int:
        return 1_000_000

    def __getitem__(self, index: int) -> Batch:
        return self.draw(torch.Generator().manual_seed(index + self.shift))


class Training(NamedTuple):
    """The objects that each attempt inherits from its parent process, as they are after the warm-up."""

    model: Any
    optimizer: torch.optim.Optimizer
    stream: Stream


def lose_moment(training: Training) -> None:
    for entry in training.optimizer.state.values():
        entry.get("exp_avg", entry.get("momentum_buffer")).zero_()


def lose_optimizer(training: Training) -> None:
    training.optimizer.state.clear()


def lose_position(training: Training) -> None:
    training.stream.shift += 1


class Way(NamedTuple):
    """A kind of resume. It is right if it has no ``harm``."""

    noise: Noise = Noise()
    harm: Callable[[Training], None] | None = None


WAYS = {
    "Wrong: first moment lost": Way(harm=lose_moment),
    "Wrong: optimizer lost": Way(harm=lose_optimizer),
    "Wrong: optimizer lost, noisy forward pass": Way(Noise(forward=FLOAT32), lose_optimizer),
    "Wrong: position off by one batch": Way(harm=lose_position),
    "Right: last bit of bf16 in gradients": Way(Noise(BFLOAT16)),
    "Right: also a noisy forward pass": Way(Noise(BFLOAT16, forward=FLOAT32)),
    "Right: last bits of fp32 in gradients": Way(),
}
"""The resumes from each snapshot, in their order. The last one trains on, and so makes the next first pass."""


class Failure(Exception):
    """Ends an attempt."""


def warmed_up(recipe: Recipe) -> Training:
    torch.manual_seed(0)
    model = recipe.model()
    training = Training(model, recipe.optimizer(model.parameters()), Stream(model))
    for step in range(WARM_UP):
        train_step(model, training.optimizer, training.stream[step], Noise())
    training.optimizer.param_groups[0]["lr"] *= recipe.later_rate
    training.stream.shift = WARM_UP
    return training


def train(training: Training, way: Way, snapshot_at: int) -> None:
    """Resumes, and fails `REPEATED` steps after ``snapshot_at``. No other step gets a snapshot."""
    state = seamark.track(None, model=training.model, optimizer=training.optimizer, max_overhead=None)
    for batch in state.epoch(DataLoader(training.stream, batch_size=None)):
        if state.step == snapshot_at + REPEATED:
            raise Failure
        if way.harm and state.step == snapshot_at:
            way.harm(training)
        holds = state._run.snapshots.holds
        holds.add(HOLD)
        if state.step + 1 == snapshot_at:
            holds.discard(HOLD)
        train_step(training.model, training.optimizer, batch, way.noise)


def attempt(training: Training, way: Way, snapshot_at: int, terminal: int) -> NoReturn:
    """Runs in a new process, and writes to the file descriptor ``terminal``."""
    try:
        os.dup2(terminal, 2)
        if way.harm:
            # This keeps the first pass for the next attempt.
            os.environ[STOP_IF_DIFFERENT] = "1"
        with contextlib.suppress(Failure, RestartAbort):
            train(training, way, snapshot_at)
    except BaseException:
        traceback.print_exc()
        os._exit(1)
    os._exit(0)


def terminal_of(training: Training, way: Way, snapshot_at: int) -> str:
    """Runs an attempt, and returns what it has printed."""
    reading, writing = os.pipe()
    if not (child := os.fork()):
        attempt(training, way, snapshot_at, writing)
    os.close(writing)
    with open(reading) as pipe:
        text = pipe.read()
    if os.waitpid(child, 0)[1]:
        raise click.ClickException(f"an attempt has failed:\n{text}")
    return text


def count_differences(name: str, rollbacks: int) -> Counter[str]:
    """Returns for each way how many of its resumes were said to differ."""
    training = warmed_up(RECIPES[name])
    # Otherwise each process would copy the pages of all objects when it looks for the script's loaders.
    gc.freeze()
    memory = memfd_create(MEMFD_NAME)
    os.environ[MEMORY_FD] = str(memory)
    terminal_of(training, Way(), REPEATED)
    counts = Counter[str]()
    for start in range(REPEATED, REPEATED * (rollbacks + 1), REPEATED):
        for title, way in WAYS.items():
            is_last = title == next(reversed(WAYS))
            text = terminal_of(training, way, start + REPEATED if is_last else start)
            differs = re.search("the resumed run differs.*", text)
            if not differs and f"resumed from step {start}; checked {REPEATED} repeated steps" not in text:
                raise click.ClickException(f"the resume from step {start} was not checked:\n{text}")
            if bool(differs) != bool(way.harm):
                click.echo(f"{name}, {title}: {text}", err=True)
            counts[title] += bool(differs)
    os.close(memory)
    return counts


@click.command(context_settings={"show_default": True})
@click.option("--rollbacks", default=100, help="The snapshots of each model, from which each kind of resume starts.")
@click.option("--model", "models", type=click.Choice(list(RECIPES)), multiple=True, help="Measure only these.")
def main(rollbacks: int, models: tuple[str, ...]) -> None:
    """Prints how many right and wrong resumes are said to differ."""
    torch.set_num_threads(1)
    # Each attempt would import the engine again.
    seamark.track  # noqa: B018
    counts = {name: count_differences(name, rollbacks) for name in models or RECIPES}
    rows = [[title, *(str(found[title]) for found in counts.values())] for title in sorted(WAYS)]
    click.echo(markdown_table([f"Said to differ, of {rollbacks}", *counts], rows))


if __name__ == "__main__":
    main()
