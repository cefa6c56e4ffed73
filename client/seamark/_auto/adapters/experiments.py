"""Describes the experiment that a script has set up, and refuses a saved state of another one."""

from __future__ import annotations

import contextlib
import os
import time
import weakref
import zlib
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import torch
from msgspec.structs import replace
from torch import nn
from torch.utils.data import Dataset

from seamark._auto.files.journal import Journal, ancestors
from seamark._auto.hooks import loggers
from seamark._auto.phases import stage_of_loop
from seamark._auto.record import input_files, names
from seamark._auto.record.events import DamagedRecord, Event, TrainingStarted, Writing, only, read_events
from seamark._auto.record.fingerprint import (
    DRAWS,
    LENGTH,
    OF_TRIAL,
    SEED,
    WEIGHTS,
    RunFingerprint,
    Sources,
    edits_between,
    judge,
)
from seamark._auto.run.script_run import ScriptRun
from seamark._state.loaders.batch_digest import digest_of_batch
from seamark._state.withheld import SECRETS
from seamark._torch.group import own_rank, world_size

SAMPLED_WEIGHTS = 4
SAMPLED_ITEMS, DEEPEST = 8, 6
"""The limits of the search for file names in a data set: the items of each list, and the levels."""
MOST_TEXTS, LONGEST_PATH = 256, 1_024

_data_sets = weakref.WeakValueDictionary[str, Any]()
"""The data sets of the script's loaders. Only a loop that turns out to train has them searched."""


def describe(
    script: ScriptRun, objects: Mapping[str, Any], settings: Mapping[str, str], loaders: Mapping[str, Any]
) -> dict[str, str]:
    """Computes ``RunFingerprint.built`` before the first step. Tensor shapes are checked separately, on restore."""
    built = {OF_TRIAL + name: repr(value) for name, value in loggers.parameters_of_trial().items()}
    models = [thing for thing in objects.values() if isinstance(thing, nn.Module)]
    optimizers = [thing for thing in objects.values() if isinstance(thing, torch.optim.Optimizer)]
    for name, loader in loaders.items():
        # A list has no weak references, and a trainer may have no DataLoader.
        with contextlib.suppress(AttributeError, TypeError):
            _data_sets[name] = loader.dataset
    # A checkpoint or an earlier training has made these, and need not do so bit for bit again.
    if script.outputs.own_checkpoints or any(map(_has_trained, optimizers)):
        return built
    layers = (layer for model in models for layer in model.modules() if type(layer).__module__.startswith("torch.nn."))
    built["the settings of the layers"] = f"#{names.checksum([layer.extra_repr() for layer in layers])}"
    for name, loader in loaders.items():
        with contextlib.suppress(Exception):  # a stream has no length
            built[LENGTH + name] = str(len(loader))
    if script.position.stage <= stage_of_loop(0):
        weights = [weight for model in models for weight in model.parameters() if weight.ndim > 1]
        built[WEIGHTS] = f"#{digest_of_batch(weights[:: -1 - len(weights) // SAMPLED_WEIGHTS])}"
        built[SEED] = str(torch.initial_seed())
        built[DRAWS] = f"#{zlib.crc32(bytes(torch.get_rng_state().tolist()))}"
    return built | dict(settings)


def _has_trained(optimizer: torch.optim.Optimizer) -> bool:
    """Whether an optimizer has made an update. Some, such as Adagrad, have a state from their creation on."""
    return any(not isinstance(state, dict) or state.get("step", 1) != 0 for state in optimizer.state.values())


class Experiment:
    """What this process has read and built when a training loop begins.

    Attributes:
        fingerprint: its description for the run's record. Only that of rank 0 has the data.
    """

    def __init__(self, script: ScriptRun, built: Mapping[str, str]) -> None:
        self._script = script
        sources = script.sources
        self.fingerprint = RunFingerprint(
            _without_secrets(_with_seed_or_draws(built, sources)),
            dict(sources.checksums),
            sources.variables(),
            world_size(),
            sorted(sources.mentions),
            missed=sorted(sources.missed),
        )
        if own_rank() == 0:
            events = script.record.read()
            self._written = Journal(events, script.record.absolute).first
            self._updated = {script.record.absolute(each.path) for each in only(Writing, events)}
            for path in _files_of(_data_sets.values()):
                script.inputs.add(path, is_listed=True)
            self.fingerprint.inputs = script.inputs.samples(self._is_output)

    def differences(self, saved: RunFingerprint, *, is_restart: bool) -> list[str]:
        """Names what makes this another experiment than ``saved``. Call it on rank 0.

        Args:
            is_restart: whether ``saved`` is of this job. Its loaders would also have met changes without a failure.
        """
        script = self._script

        def is_of_run(path: str) -> bool:
            # Another program of the command may have downloaded or prepared the file again, with a new time stamp.
            return self._is_output(path) or (os.path.exists(path) and os.stat(path).st_ctime >= script.began_at)

        data = input_files.compare(
            {name: sample for name, sample in saved.inputs.items() if not (is_restart and sample.is_listed)},
            self.fingerprint.inputs,
            script.inputs,
            is_of_run=is_of_run,
            is_mentioned=script.sources.has_word,
            is_edited=script.edits.is_new and saved.ranks == self.fingerprint.ranks,
        )
        # The job that has saved a setting may not have known it for a secret.
        return judge(replace(saved, built=_without_secrets(saved.built)), self.fingerprint, data)

    def _is_output(self, path: str) -> bool:
        """Whether the run has written a file, or has made the folder that holds it."""
        for spelling in {path, os.path.realpath(path)}:
            if spelling in self._written or spelling in self._updated:
                return True
            if any(self._written[folder].is_new for folder in ancestors(spelling) if folder in self._written):
                return True
        return False


def edits_since(script: ScriptRun, number: int, saved_at: float) -> list[str]:
    """Names what the user has changed since an earlier job saved a state of the loop ``number`` at ``saved_at``."""
    start = _start_before(script.record.read(), number, saved_at)
    if not start or not start.fingerprint or start.job == script.record.job:
        return []
    now = RunFingerprint(sources=script.sources.checksums, variables=script.sources.variables())
    return edits_between(start.fingerprint, now)


def fingerprint_at(run: str, number: int, saved_at: float) -> RunFingerprint | None:
    """Returns the fingerprint with which the run in ``run`` has saved a state of the loop ``number``, if known."""
    try:
        start = _start_before(read_events(run), number, saved_at)
    except (OSError, DamagedRecord):
        return None
    return start.fingerprint if start else None


def _start_before(events: list[Event], number: int, saved_at: float) -> TrainingStarted | None:
    # A later start may have had an edit already, and have ended before it saved anything.
    starts = (each for each in only(TrainingStarted, events[::-1]) if each.number == number)
    return next((each for each in starts if each.fingerprint and each.at <= saved_at), None)


def _without_secrets(built: Mapping[str, str]) -> dict[str, str]:
    """Replaces each setting that has a possible secret with its checksum."""
    return {name: text if SECRETS.masked(text) == text else f"#{names.checksum(text)}" for name, text in built.items()}


def _with_seed_or_draws(built: Mapping[str, str], sources: Sources) -> dict[str, str]:
    """Keeps the seed if the user has chosen it, and otherwise the sign of what the setup has drawn."""
    found = dict(built)
    if SEED not in found:
        return found
    seed = int(found[SEED])
    if sources.seeds_by_clock(seed):
        # A trainer may have seeded the generator again after the model was made.
        found[DRAWS] = f"#{time.time_ns()}"
        del found[SEED]
    else:
        del found[SEED if sources.is_drawn(seed) else DRAWS]
    return found


def _files_of(data_sets: Iterable[Any]) -> Iterator[str]:
    """Yields some of the files whose names the data sets hold, whole or as a folder and a name."""
    for data_set in list(data_sets):
        texts: dict[str, None] = {}
        # A data set may be any object of the script.
        with contextlib.suppress(Exception):
            for text in _texts_in(data_set, DEEPEST):
                if 0 < len(text) < LONGEST_PATH:
                    texts[text] = None
                if len(texts) == MOST_TEXTS:
                    break
        folders = ["", *filter(os.path.isdir, texts)][:SAMPLED_ITEMS]
        for text in texts:
            paths = (os.path.join(folder, text) for folder in folders)
            if path := next(filter(os.path.isfile, paths), ""):
                yield path


def _texts_in(value: Any, levels: int) -> Iterator[str]:
    if isinstance(value, str | os.PathLike):
        yield os.fsdecode(value)
    elif levels and isinstance(value, list | tuple):
        for item in value[:: len(value) // SAMPLED_ITEMS + 1]:
            yield from _texts_in(item, levels - 1)
    elif levels and type(value) is dict and len(value) <= SAMPLED_ITEMS:
        yield from _texts_in(list(value.values()), levels)
    elif levels and (isinstance(value, Dataset) or levels == DEEPEST):
        for item in list(getattr(value, "__dict__", {}).values()):
            yield from _texts_in(item, levels - 1)
