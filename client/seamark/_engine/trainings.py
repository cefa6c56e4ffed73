"""Identifies the training run that a `seamark.track` or ``call.live`` call refers to.

A job may have several runs, such as a sweep, folds or a second stage. After a failure, the script restarts and makes
each of these calls again. A run is identified by its position in the script and by its directory. The list of the job's
runs is kept in each process and in each host's memory.
"""

from __future__ import annotations

import contextlib
import os
import pickle
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from seamark._base import urls
from seamark._base.environment import earlier_masters
from seamark._checkpoint_files.job_lock import WrongDirectory, new_job_label, unlock_all
from seamark._objects.locations import problem_with, store_at
from seamark._state.random_numbers import get_random_numbers, put_back_random_numbers
from seamark._storage.disk.directory import Directory
from seamark._storage.disk.object_directory import open_directory
from seamark._storage.memory.sharing import own_host
from seamark._storage.save_order import FINISHED, Finished, SaveNotes
from seamark._torch.group import gather, of_rank, own_rank
from seamark._worker.connection.notices import report_found, some, tell_user
from seamark._worker.host.host_memory import HostMemory
from seamark._worker.host.launched import rank_memory

LIST = "trainings "
"""Name prefix of the per-rank area in host memory that stores the `Known` runs."""


CallSite = tuple[int, int]
"""A run's position in the script: the index of the wrapped call, and the index of the run within that call."""


class Training(NamedTuple):
    """One training run of a job.

    Attributes:
        number: the run's index, from 0, in the order in which the runs started.
        place: the run's position in the script.
        directory: the absolute path that the script has named; empty if none.
        earlier_uses: how many earlier runs of the job used the same directory.
        first_step: the step at which this job started or resumed the run; None until known.
        has_ended: whether the loop has reached its last step.
        hosts: the hosts that were checked for shared access to the directory.
        is_shared: whether all of them have it.
        masters: how many masters the job had lost when it last took the directory over.
    """

    number: int
    place: CallSite
    directory: str
    earlier_uses: int = 0
    first_step: int | None = None
    has_ended: bool = False
    hosts: tuple[str, ...] = ()
    is_shared: bool = True
    masters: int = 0


class Known(NamedTuple):
    """The versioned list of a job's runs. A higher revision is newer."""

    revision: int = 0
    trainings: tuple[Training, ...] = ()
    job: str = ""
    """The unique label of this launch of the job."""

    def updated(self, training: Training) -> Known:
        """Returns the next revision of the list, with ``training`` added or replaced."""
        before, after = self.trainings[: training.number], self.trainings[training.number + 1 :]
        return Known(self.revision + 1, (*before, training, *after), self.job)


def identify(known: Sequence[Training], place: CallSite, directories: Sequence[str]) -> Training:
    """Returns the known run that matches the call site and directories, or else a new run.

    Args:
        known: the runs that the job has started.
        place: the current position in the script.
        directories: the absolute paths that the ranks passed, or a single empty string if they passed none.
    """
    here = [other for other in known if other.place == place]
    candidates = [
        *(other for other in here if other.directory in directories),
        # The script leaves out the trainings that it has finished, so this one has moved up.
        *(other for other in known if other.directory and other.directory in directories and other.place > place),
        # The name of the directory is new after a restart, for example because it has the time in it.
        *(other for other in here if not other.has_ended),
    ]
    if candidates:
        return candidates[0]._replace(place=place)
    earlier_uses = sum(other.directory == directories[0] for other in known) if directories[0] else 0
    return Training(len(known), place, directories[0], earlier_uses)


@dataclass
class _Registry:
    """Process-wide data about runs, which outlives a wrapped call."""

    known: Known = field(default_factory=Known)
    random_numbers: dict[int, dict[str, Any]] = field(default_factory=dict)
    """Each run's RNG state from before its first ``build``."""


_process = _Registry()


def has_trainings() -> bool:
    """Returns whether this process knows of any training run in its job."""
    return bool(_process.known.trainings)


def remove_saved_states(directory: str) -> None:
    """Deletes a checkpoint directory that Seamark chose itself, once no run needs it."""
    open_directory(directory).remove()
    report_found(directory, None)


class OpenTraining:
    """Resolves the current run and locates its checkpoints and snapshots. Construct it on all ranks.

    Args:
        call: the name of the function that the script has called.

    Attributes:
        number: the run's index in the job.
        directory: the run's checkpoint directory; empty if it writes no checkpoints.
        memory: the run's part of host memory; None if unavailable.

    Raises:
        WrongDirectory: the ranks name a bucket that can't be used or different directories, or another running job
            uses this one.
    """

    def __init__(self, place: CallSite, directory: str, *, after_restart: bool, call: str) -> None:
        self._host_memory = rank_memory()
        directory = urls.absolute(directory) if urls.is_url(directory) else directory
        own = max(_process.known, self._read(), Known(job=new_job_label()))
        told = gather((own, directory, directory and urls.absolute(directory), own_host()))
        lists, names, absolute, self._hosts = zip(*told, strict=True)
        for problem in filter(None, map(problem_with, names)):
            raise WrongDirectory(problem)
        known: Known = max(lists)
        given, paths = (list(dict.fromkeys(filter(None, found))) or [""] for found in (names, absolute))
        training = identify(known.trainings, place, paths)
        self.number = training.number
        self._is_new = training.number == len(known.trainings)
        # Accept equal relative paths, although the hosts' working directories differ.
        is_as_named = (len(given) == 1 or len(paths) == 1) and training.directory in paths
        if self._is_new and not is_as_named:
            raise WrongDirectory(
                f"the ranks give {call} different directories, {given[0]} and {given[1]}: name the same one on "
                "all ranks, without the rank or the time in it"
            )
        inner = [f"training-{training.earlier_uses + 1}"] if training.earlier_uses else []
        self.directory, self._on_rank_0 = (
            os.path.join(found[0] if is_as_named else training.directory, *inner) for found in (given, paths)
        )
        self.memory = self._memory_of(training)
        self._known = known
        self._training = training._replace(masters=earlier_masters())
        if self._is_new:
            unlock_all()
        if own_rank() == 0:
            # A job that has lost all its hosts can't tell their locks from those of another job.
            is_checked = bool(known.trainings) or not after_restart
            takes_over = self._is_new or training.masters != earlier_masters()
            open_directory(self.directory).lock(self.job, is_checked=is_checked, is_new=takes_over)
            if not is_as_named:
                tell_user(
                    f"after a restart, {call} got a different directory than before. Its state stays in "
                    f"{self.directory or 'memory only'}, where a later run won't look: name a directory that stays "
                    "the same"
                )
            if self._is_new and training.earlier_uses:
                tell_user(
                    f"an earlier training run of this job has used {given[0]}, so {call} begins another one, which "
                    f"is saved in {self.directory}. To continue the earlier run, use the same object again"
                )
        self._finished = self.memory.area(f"{FINISHED}{own_rank()}") if self.memory else None
        self.finished = self._finished.map_numbers() if self._finished else [0.0, 0.0]
        """The fields of `Finished` in the host's memory. An idle step writes them in place of `note_finished`."""

    def note_finished(self, steps: int) -> None:
        """Notes in the host's memory how many steps this rank has finished, so that repeated ones can be counted."""
        self.finished[0] = steps
        self.finished[1] = time.monotonic()

    def noted_steps(self, *, of_host: bool = False) -> int:
        """Returns the number of completed steps that this rank last recorded in host memory.

        If it has no record, or ``of_host`` is set, returns the maximum over this host's ranks, or 0.
        """
        own = Finished.read(self._finished) if self._finished and not of_host else Finished()
        return own.steps if own.at else max((note.steps for note in self._notes_of_host()), default=0)

    @property
    def stepped_at(self) -> float | None:
        """When a rank of this host has last finished a step; None if none has."""
        return max(filter(None, (note.at for note in self._notes_of_host())), default=None)

    def _notes_of_host(self) -> list[Finished]:
        return Finished.of_host(self.memory) if self.memory else []

    def begin(self) -> None:
        """Registers the run. Call it after a collective, which proves that rank 0 accepted the directory."""
        open_directory(self.directory).lock(self.job, is_checked=False)
        if self.directory:
            self._check_hosts()
            notes = SaveNotes(self.memory, own_rank())
            notes.order(urls.absolute(self.directory), self._on_rank_0, self.job, is_shared=self.is_shared)
        if self._training not in self._known.trainings:
            self._known = self._known.updated(self._training)
        self._write(self._known)
        if self._is_new:
            self._free_memory()

    def _check_hosts(self) -> None:
        """Warns about hosts that can't see rank 0's directory.

        Training continues, because ranks can send each other checkpoint parts.
        """
        hosts = tuple(dict.fromkeys(self._hosts))
        if len(hosts) == 1 or set(hosts) <= set(self._training.hosts) or store_at(self.directory):
            return
        self._training, directory, probe = self._training._replace(hosts=hosts), Directory(self.directory), None
        with contextlib.ExitStack() as stack:
            # The first save explains a directory that can't be written.
            with contextlib.suppress(OSError):
                probe = stack.enter_context(directory.probe()) if own_rank() == 0 else None
            probe, looks = of_rank(0, probe), self._hosts.index(own_host()) == own_rank()
            blind = [*filter(None, gather(own_host() if probe and looks and not directory.sees(probe) else ""))]
        self._training = self._training._replace(is_shared=not blind)
        if blind and own_rank() == 0:
            tell_user(
                f"the hosts don't share {self.directory}: what {hosts[0]} writes there is not seen on "
                f"{some(blind, ', ')}. A later run finds the state only on these same hosts: name a directory on "
                "storage that all hosts mount"
            )

    def mark(self, step: int, *, has_ended: bool) -> None:
        """Records whether the run has ended and, on the first call, the step at which it started."""
        first_step = step if self.first_step is None else self.first_step
        training = self._training._replace(first_step=first_step, has_ended=has_ended)
        if training != self._training:
            self._training = training
            self._write(_process.known.updated(training))

    @property
    def job(self) -> str:
        """The unique label of this launch of the job, which all ranks share.

        It changes with the master. The last one may only be cut off, and must then fail to save.
        """
        masters = earlier_masters()
        return f"{self._known.job} under master {masters + 1}" if masters else self._known.job

    @property
    def is_shared(self) -> bool:
        """Whether all hosts see the same directory. It is known after `begin`."""
        return self._training.is_shared

    @property
    def earlier_uses(self) -> int:
        """How many earlier runs of the job have named the same directory."""
        return self._training.earlier_uses

    @property
    def ended_directories(self) -> list[str]:
        """The directories that the job's finished runs have named, also those that this process has not seen."""
        return [training.directory for training in self._known.trainings if training.has_ended and training.directory]

    @property
    def first_step(self) -> int | None:
        """The step at which this job started or resumed the run; None until `mark` is called."""
        return self._training.first_step

    @property
    def has_ended(self) -> bool:
        """Whether the run's loop has reached its last step."""
        return self._training.has_ended

    def repeat_random_numbers(self) -> None:
        """Restores the RNG state of the first ``build`` call, since the script may seed only once."""
        put_back_random_numbers(_process.random_numbers.setdefault(self.number, get_random_numbers()))

    def _memory_of(self, training: Training) -> HostMemory | None:
        return self._host_memory and self._host_memory.within(str(training.number))

    def _free_memory(self) -> None:
        """Frees the snapshots of earlier runs that a restart does not need or can load from a checkpoint.

        A loop that was left early has not saved its last step, so a restart would repeat many without its snapshots.
        """
        for earlier in self._known.trainings[: self.number]:
            memory = self._memory_of(earlier)
            if memory and ((earlier.directory and earlier.has_ended) or earlier.place[0] < self._training.place[0]):
                for area in memory.areas().values():
                    area.free()

    def _read(self) -> Known:
        headers = self._host_memory.headers(LIST) if self._host_memory else ()
        return max(map(pickle.loads, headers), default=Known())

    def _write(self, known: Known) -> None:
        _process.known = known
        # If the memory is full, no snapshot is taken either, and that is reported.
        with contextlib.suppress(OSError):
            if self._host_memory:
                self._host_memory.area(f"{LIST}{own_rank()}").write_header(pickle.dumps(known))
