"""Which training a `seamark.track` or ``call.live`` means. A job may have several: a sweep, folds, or a second stage.

After a fault, the script begins again and comes to each of these calls once more. A training is recognised by its
place in the script and by its directory. Each process and the memory of each host have the list of the job's trainings.
"""

from __future__ import annotations

import contextlib
import os
import pickle
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from seamark._base import urls
from seamark._objects.locations import problem_with, store_at
from seamark._state.random_numbers import get_random_numbers, put_back_random_numbers
from seamark._storage.disk.directory import Directory
from seamark._storage.disk.object_directory import open_directory
from seamark._storage.memory.index import own_host
from seamark._storage.save_order import FINISHED, Finished, SaveNotes
from seamark._torch.group import gather, own_rank
from seamark._worker.host_memory import HostMemory
from seamark._worker.launched import rank_memory
from seamark._worker.notices import report_found, some, tell_user
from seamark.checkpointing.job_lock import WrongDirectory, new_job_label, unlock_all

LIST = "trainings "
"""With the rank behind it, the header in a host's memory with the `Known` trainings."""


CallSite = tuple[int, int]
"""The number of a wrapped call in the script, and the number of a training in it."""


class Training(NamedTuple):
    """One training of a job.

    Attributes:
        number: counted from 0, in the order in which the trainings began.
        place: where the script asks for it.
        directory: the absolute path that the script has named; empty if none.
        earlier_uses: how many earlier trainings of the job have named the same one.
        first_step: the step at which this job has taken it up; None until that is known.
        has_ended: whether its loop has come to the last step.
        hosts: those that were checked for whether they share the directory.
    """

    number: int
    place: CallSite
    directory: str
    earlier_uses: int = 0
    first_step: int | None = None
    has_ended: bool = False
    hosts: tuple[str, ...] = ()


class Known(NamedTuple):
    """The trainings of a job. Of two lists, that with the higher revision is the newer one."""

    revision: int = 0
    trainings: tuple[Training, ...] = ()
    job: str = ""
    """Describes this run of the job, and no other."""

    def updated(self, training: Training) -> Known:
        """The list with a new or changed training."""
        before, after = self.trainings[: training.number], self.trainings[training.number + 1 :]
        return Known(self.revision + 1, (*before, training, *after), self.job)


def identify(known: Sequence[Training], place: CallSite, directories: Sequence[str]) -> Training:
    """The training that the ranks mean, which may be a new one.

    Args:
        known: the trainings that the job has begun.
        place: where the script is.
        directories: the absolute paths that the ranks have named; only an empty one if they have named none.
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
    """What outlives a wrapped call."""

    known: Known = field(default_factory=Known)
    random_numbers: dict[int, dict[str, Any]] = field(default_factory=dict)
    """By training: the generators before its first ``build``."""


_process = _Registry()


def has_trainings() -> bool:
    """Whether this process knows a training of its job."""
    return bool(_process.known.trainings)


def remove_saved_states(directory: str) -> None:
    """For a directory that Seamark has chosen itself, once no run needs it any more."""
    open_directory(directory).remove()
    report_found(directory, None)


class OpenTraining:
    """The training that the ranks ask for, and where its states are. All ranks make it together.

    Args:
        call: the name of the function that the script has called.

    Attributes:
        number: as in `Training`.
        directory: for its checkpoints; empty if none are written.
        memory: its part of this host's memory; None if there is none.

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
        # The same relative path is right also on hosts with different working directories.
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
        if self._is_new:
            unlock_all()
        if own_rank() == 0:
            # A job that has lost all its hosts can't tell their locks from those of another job.
            open_directory(self.directory).lock(
                known.job, is_checked=bool(known.trainings) or not after_restart, is_new=self._is_new
            )
            if not is_as_named:
                tell_user(
                    f"after a restart, {call} got another directory than before. Its state stays in "
                    f"{self.directory or 'memory only'}, where a later run won't look: name a directory that stays "
                    "the same"
                )
            if self._is_new and training.earlier_uses:
                tell_user(
                    f"an earlier training of this job has used {given[0]}, so {call} begins another one, which "
                    f"is saved in {self.directory}. To continue a training, use the same object again"
                )
        self._known, self._training = known, training
        self._finished = self.memory.area(f"{FINISHED}{own_rank()}") if self.memory else None
        self._write_finished = self._finished.header_writer() if self._finished else None

    def note_finished(self, steps: int) -> None:
        """Notes in the host's memory how many steps this rank has finished, so that repeated ones can be counted."""
        if self._write_finished:
            with contextlib.suppress(OSError):
                self._write_finished(Finished.header(steps))

    def noted_steps(self, *, of_host: bool = False) -> int:
        """What this rank has noted last. Without that, or if asked for, the most that a rank of this host has; or 0."""
        own = self._finished.read_header() if self._finished and not of_host else b""
        return Finished.decode(own).steps if own else max((note.steps for note in self._notes_of_host()), default=0)

    @property
    def stepped_at(self) -> float | None:
        """When a rank of this host has last finished a step; None if none has."""
        return max(filter(None, (note.at for note in self._notes_of_host())), default=None)

    def _notes_of_host(self) -> list[Finished]:
        return [*map(Finished.decode, self.memory.headers(FINISHED) if self.memory else ())]

    def begin(self) -> None:
        """Notes the training. Call it after a collective, which shows that rank 0 has not refused the directory."""
        open_directory(self.directory).lock(self._known.job, is_checked=False)
        if self.directory:
            SaveNotes(self.memory, own_rank()).order(urls.absolute(self.directory), self._on_rank_0, self._known.job)
            self._check_hosts()
        if self._training not in self._known.trainings:
            self._known = self._known.updated(self._training)
        self._write(self._known)
        if self._is_new:
            self._free_memory()

    def _check_hosts(self) -> None:
        """Names the hosts that don't see the directory of rank 0. Ranks can pass parts on, so the training goes on."""
        hosts = tuple(dict.fromkeys(self._hosts))
        if len(hosts) == 1 or set(hosts) <= set(self._training.hosts) or store_at(self.directory):
            return
        self._training, directory, probe = self._training._replace(hosts=hosts), Directory(self.directory), None
        with contextlib.ExitStack() as stack:
            # The first save explains a directory that can't be written.
            with contextlib.suppress(OSError):
                probe = stack.enter_context(directory.probe()) if own_rank() == 0 else None
            probe, looks = gather(probe)[0], self._hosts.index(own_host()) == own_rank()
            blind = [*filter(None, gather(own_host() if probe and looks and not directory.sees(probe) else ""))]
        if blind and own_rank() == 0:
            tell_user(
                f"the hosts don't share {self.directory}: what {hosts[0]} writes there is not seen on "
                f"{some(blind, ', ')}. A later run finds the state only on these same hosts: name a directory on "
                "storage that all hosts mount"
            )

    def mark(self, step: int, *, has_ended: bool) -> None:
        """Notes how far the training is."""
        first_step = step if self.first_step is None else self.first_step
        training = self._training._replace(first_step=first_step, has_ended=has_ended)
        if training != self._training:
            self._training = training
            self._write(_process.known.updated(training))

    @property
    def first_step(self) -> int | None:
        """The step at which this job has taken up the training; None until `mark` was called."""
        return self._training.first_step

    @property
    def has_ended(self) -> bool:
        """Whether its loop has come to the last step."""
        return self._training.has_ended

    def repeat_random_numbers(self) -> None:
        """Gives ``build`` the generators that it had at its first call. The script may have seeded them only once."""
        put_back_random_numbers(_process.random_numbers.setdefault(self.number, get_random_numbers()))

    def _memory_of(self, training: Training) -> HostMemory | None:
        return self._host_memory and self._host_memory.within(str(training.number))

    def _free_memory(self) -> None:
        """Removes the states of earlier trainings that a restart does not need, or finds on the disk.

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
