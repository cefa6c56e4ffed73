"""Counts how often a resume falls back in trainings with the noise of a GPU.

Each attempt is a new process, which resumes under ``seamark.track`` from a snapshot in a copy of the job's memory.
A wrong resume loses its state in the first repeated step, when the restore has already checked itself, so only the
comparison with the first pass can find the loss.
"""

from __future__ import annotations

import contextlib
import gc
import os
import traceback
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple, NoReturn

import click
import torch
from torch.utils.data import DataLoader, Dataset

import seamark
from harness.lost_time_report import markdown_table
from seamark._base.environment import MEMORY_FD, RESTART_ALL_EXIT_CODE
from seamark._base.job_settings import ACCEPT_DIFFERENCE
from seamark._base.system_calls import memfd_create
from seamark._engine.fall_back import ending
from seamark._worker.host.host_memory import MEMFD_NAME
from training.noisy_models import BFLOAT16, FLOAT32, RECIPES, Batch, Noise, Recipe, train_step

WARM_UP, INTERVAL = 300, 12
"""The steps before the first snapshot, and between two snapshots."""
HOLD = "benchmark"
RESUMES_AGAIN = "the run resumes again"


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
"""The resumes from each snapshot."""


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


def train(training: Training, way: Way, snapshot_at: int, repeated: int) -> None:
    """Resumes, and fails ``repeated`` steps after ``snapshot_at``. No other step gets a snapshot."""
    state = seamark.track(None, model=training.model, optimizer=training.optimizer, max_overhead=None)
    for batch in state.epoch(DataLoader(training.stream, batch_size=None)):
        if state.step == snapshot_at + repeated:
            raise Failure
        if way.harm and state.step == snapshot_at:
            way.harm(training)
        holds = state._run.snapshots.holds
        holds.add(HOLD)
        if state.step + 1 == snapshot_at:
            holds.discard(HOLD)
        train_step(training.model, training.optimizer, batch, way.noise)


def attempt(work: Callable[[], None], variables: dict[str, str], terminal: int) -> NoReturn:
    """Runs in a new process, and writes to the file descriptor ``terminal``."""
    os.dup2(terminal, 2)
    os.environ.update(variables)
    # The benchmark restarts an attempt as the daemons would.
    ending.has_daemons = lambda: True
    ending.PATIENCE = 0
    try:
        with contextlib.suppress(Failure):
            work()
    except SystemExit as end:
        os._exit(end.code)
    except BaseException:
        traceback.print_exc()
        os._exit(1)
    os._exit(0)


def run_attempt(work: Callable[[], None], memory: int, *, may_fall: bool) -> tuple[bool, str]:
    """Runs an attempt. Returns whether it has fallen back, and what it has printed."""
    variables = {MEMORY_FD: str(memory), ACCEPT_DIFFERENCE.name: "0" if may_fall else "1"}
    reading, writing = os.pipe()
    if not (child := os.fork()):
        attempt(work, variables, writing)
    os.close(writing)
    with open(reading) as pipe:
        text = pipe.read()
    code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    if code not in (0, RESTART_ALL_EXIT_CODE):
        raise click.ClickException(f"an attempt has failed:\n{text}")
    return code == RESTART_ALL_EXIT_CODE, text


def copy_of(memory: int) -> int:
    """Copies the written parts of a job's memory, so that a fall does not affect the other attempts."""
    copy = memfd_create(MEMFD_NAME)
    size = os.fstat(memory).st_size
    os.ftruncate(copy, size)
    end = 0
    # There is no data after the last hole.
    with contextlib.suppress(OSError):
        while end < size:
            start = os.lseek(memory, end, os.SEEK_DATA)
            end = os.lseek(memory, start, os.SEEK_HOLE)
            os.pwrite(copy, os.pread(memory, end - start, start), start)
    return copy


def count_falls(name: str, rollbacks: int, repeated: int) -> Counter[str]:
    """Returns for each way how many of its resumes have fallen back."""
    training = warmed_up(RECIPES[name])
    # Otherwise each process would copy the pages of all objects when it looks for the script's loaders.
    gc.freeze()
    memory = memfd_create(MEMFD_NAME)
    counts = Counter[str]()
    for start in range(INTERVAL, INTERVAL * (rollbacks + 1), INTERVAL):
        run_attempt(partial(train, training, Way(), start, repeated), memory, may_fall=False)
        for title, way in WAYS.items():
            copy = copy_of(memory)
            has_fallen, text = run_attempt(partial(train, training, way, start, repeated), copy, may_fall=True)
            if RESUMES_AGAIN in text:
                has_fallen, text = run_attempt(partial(train, training, way, start, repeated), copy, may_fall=True)
                click.echo(f"{name}, {title}: resumed twice from step {start}", err=True)
            os.close(copy)
            if not has_fallen and f"resumed from step {start}; checked {repeated} repeated step" not in text:
                raise click.ClickException(f"the resume from step {start} was not checked:\n{text}")
            if has_fallen != bool(way.harm):
                click.echo(f"{name}, {title}: {text}", err=True)
            counts[title] += has_fallen
    os.close(memory)
    return counts


@click.command(context_settings={"show_default": True})
@click.option("--rollbacks", default=100, help="The snapshots of each model, from which each kind of resume starts.")
@click.option(
    "--repeated", default=INTERVAL, type=click.IntRange(1, INTERVAL), help="The steps that each resume repeats."
)
@click.option("--model", "models", type=click.Choice(list(RECIPES)), multiple=True, help="Measure only these.")
def main(rollbacks: int, repeated: int, models: tuple[str, ...]) -> None:
    """Prints how many right and wrong resumes fall back."""
    torch.set_num_threads(1)
    # Each attempt would import the engine again.
    seamark.track  # noqa: B018
    counts = {name: count_falls(name, rollbacks, repeated) for name in models or RECIPES}
    rows = [[title, *(str(found[title]) for found in counts.values())] for title in sorted(WAYS)]
    click.echo(markdown_table([f"Falls, of {rollbacks}", *counts], rows))


if __name__ == "__main__":
    main()
