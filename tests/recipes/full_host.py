"""Draws a host with little memory or a slow disk, sets it up for a trial, and says which notes it justifies."""

from __future__ import annotations

import math
import random
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from recipes import machines
from recipes.choices import FULL_HOST, Recipe, is_full_host, is_valid, recipe_of
from recipes.hosts import Host
from support.container import Container

ROOM, BLOCKED = "SEAMARK_SNAPSHOT_MEGABYTES", "of the time"
"""Each note about lowered protection or returned memory has the first text, and that about blocked time the second."""
SLOWER = "slower since"
"""Steps with a large state compute long enough for other jobs on this machine to slow them down."""
MANY_COPIES = 10
WRITE_SECONDS = 1.0
"""The time in which the slow disk writes the host's state."""
COPIES_BESIDE_PEAK = 1.5
SHARES = {
    "room": [0, 3, 3, 3, 1],
    "disk": [3, 2],
    "save_every": [2, 2, 1],
    "killed_write": [1, 1],
    "peak": [2, 1],
}
"""The weights of each choice's values."""


def full_host_of(seed: int, **given: str) -> Recipe:
    """The given choices and those of the seed's host that can be combined with them, for `recipe_of`."""
    chance = random.Random(f"{seed} full host")
    recipe = recipe_of(seed, **given)
    chosen = dict(given)
    for name, values in FULL_HOST.items():
        (value,) = chance.choices(values, SHARES[name])
        if name not in given and is_valid(recipe | chosen | {name: value}):
            chosen[name] = value
    return chosen


def state_of_host(recipe: Recipe, records: Sequence[str]) -> int:
    """The most bytes of distinct state on a host, from what rank 0 of the reference has measured at its updates."""
    samples = (map(int, record.split()) for record in records)
    of_rank = max(others + gradients * _carries_gradients(recipe) for others, gradients in samples)
    has_two_shards = recipe["parallelism"] == "fsdp2" and recipe["hosts"] == "one"
    return 2 * of_rank if has_two_shards else of_rank


def _carries_gradients(recipe: Recipe) -> bool:
    """Whether a step may use the gradients of the one before it, which makes them a part of the state."""
    if recipe["trainer"] != "no":
        return False
    # These optimizers don't get the large weights, so nothing clears their gradients.
    is_never_cleared = recipe["optimizers"] == "one" and recipe["optimizer"] in ("Muon", "SparseAdam")
    skips_updates = recipe["skipped_batches"] != "no" or recipe["scaler"] != "no"
    is_cleared = recipe["zero_grad"] == "last" or (recipe["zero_grad"] == "first" and not skips_updates)
    return is_never_cleared or recipe["accumulation"] != "no" or not is_cleared


def prepare(records: Path, recipe: Recipe, state: int, steps: int) -> None:
    """Writes the records that tell `equipped` and ``probe`` about the host, from the reference's state and steps."""
    (records / "state").write_text(str(state))
    if recipe["disk"] == "slow":
        (records / "disk-rate").write_text(str(state / WRITE_SECONDS))
    if recipe["killed_write"] == "yes":
        (records / "kills-write").touch()
    if recipe["peak"] != "no":
        # Until the peak, half of the free memory is enough for several copies.
        peak = 2 * MANY_COPIES * min(state, 32 << 20)
        headroom = peak + int(COPIES_BESIDE_PEAK * state)
        (records / "peak").write_text(f"{math.ceil(0.7 * steps)} {peak} {headroom}")


@contextmanager
def equipped(home: Path, recipe: Recipe, hosts: Sequence[Host]) -> Iterator[Sequence[Host]]:
    """The hosts of one job, with the recipe's settings and in its container."""
    if not is_full_host(recipe):
        yield hosts
        return
    variables = _settings(recipe, int((home / "records/state").read_text()))
    with ExitStack() as stack:
        prefix = ()
        if recipe["peak"] != "no":
            runtime = stack.enter_context(TemporaryDirectory(prefix="seamark-"))
            variables |= {"XDG_RUNTIME_DIR": runtime, "XDG_STATE_HOME": str(home / "state")}
            container = stack.enter_context(Container())
            stack.callback(_record_kills, home, container)
            prefix = container.prefix
        yield [host._replace(variables=variables | host.variables, container=prefix) for host in hosts]


def _settings(recipe: Recipe, state: int) -> dict[str, str]:
    settings = {}
    if recipe["room"] != "default":
        copies = MANY_COPIES if recipe["room"] == "many" else float(recipe["room"])
        settings[ROOM] = str(math.ceil(copies * state / (1 << 20)))
    if recipe["save_every"] != "default":
        settings["SEAMARK_SAVE_EVERY"] = recipe["save_every"]
    return settings


def _record_kills(home: Path, container: Container) -> None:
    with (home / "records/oom-kills").open("a") as record:
        record.write("kill\n" * container.kills)


def has_two_copies(recipe: Recipe) -> bool:
    """Whether the host has room for two snapshots during the whole run."""
    return recipe["room"] not in ("0.5", "1.2") and recipe["peak"] == "no"


def is_justified(note: str, recipe: Recipe) -> bool:
    """Whether this is a note about memory or time for which the recipe's host gives a reason."""
    if not is_full_host(recipe):
        return False
    if note.startswith(SLOWER):
        return True
    if ROOM in note:
        needs_four_copies = recipe["parallelism"] == "fsdp2" and recipe["hosts"] == "two"
        return not has_two_copies(recipe) or (needs_four_copies and recipe["room"] == "2.2")
    saves_often = recipe["save_every"] != "default" or machines.vanishes(recipe)
    return BLOCKED in note and (saves_often or recipe["disk"] == "slow" or not has_two_copies(recipe))
