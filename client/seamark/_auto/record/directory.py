"""Finds, locks and removes the directory of a run.

Jobs with the same identity that run at the same time get ``NAME``, ``NAME.2`` and so on. Each process of a job holds a
shared lock on one byte of the file ``lock``, whose position stands for the job.
"""

from __future__ import annotations

import contextlib
import fcntl
import itertools
import os
import shutil
import struct
from collections.abc import Collection, Iterable, Iterator, Mapping
from pathlib import Path

from seamark._auto.record import finished, pieces, stored_records
from seamark._auto.record.events import DamagedRecord, Event, Note, RunRecord, TrainingStarted, Wrote, only, read_events
from seamark._auto.record.fingerprint import Sources, differing
from seamark._auto.record.names import DIRECTORY, OUTPUTS, absolute, checksum
from seamark._auto.record.outside import with_moved
from seamark._base.environment import FROM_SCRATCH
from seamark._base.exceptions import RestartAbort
from seamark._base.shell import seamark_command
from seamark._base.shown_paths import shown_path
from seamark._base.urls import is_url
from seamark._migrations.run import former_directory
from seamark._objects import saves
from seamark._objects.archive import CHUNKS, JOBS, Archive
from seamark._objects.locations import any_store, store_at
from seamark._objects.store import abort_after
from seamark._worker.connection.notices import some, tell_user

LOCK = "lock"
FLOCK = struct.Struct("hhqqi4x")
"""Linux's ``struct flock``: the type, whence, the start, the length and a pid."""
MOST_NEIGHBOURS = 50
BEGUN_ANEW = "begun from scratch"
"""The name of the `Note` with the value of ``FROM_SCRATCH`` in a run that the option has begun."""
IN_POD = "container "
"""Begins that value if a scheduler may repeat the command. The rest tells the starts of its container apart."""

_locks: dict[str, int] = {}


def find(name: str, record: RunRecord, sources: Sources, *, discards: bool, continued: str = "") -> str:
    """Locks and returns the directory of the run that this job continues; empty if there is none.

    Args:
        name: the path for this run's identity.
        discards: whether to delete what earlier jobs left in the directory.
        continued: the directory in which this job has trained, and to which it returns even if the run has finished.

    Raises:
        RestartAbort: the record is damaged, or a running job has the same run.
    """
    former = former_directory(name)
    if store_at(name) and not former:
        # Object storage has no locks. The newest job takes the run over when its training begins.
        if discards:
            discard(name, record)
        return name if read_events(name) or only(TrainingStarted, record.read()) or saved_at(name) else ""
    parent, identity = os.path.split(name)

    def is_open(path: str) -> bool:
        return os.path.isdir(path) and (path == continued or not finished.is_finished(path))

    siblings = sorted(map(str, Path(parent).glob(f"{identity}.[0-9]*")))
    found = {path: _events_in(path, tolerates=discards) for path in (name, *siblings) if is_open(path)}
    if former and is_open(former):
        events = _events_in(former, tolerates=discards)
        # Another run may have this name today, or may have continued the directory.
        if all(each.identity in ("", identity) for each in only(TrainingStarted, events)):
            found[former] = events

    own = [path for path, events in found.items() if any(event.job == record.job for event in events)]
    for path in own or sorted(found, key=lambda path: has_other_variables(found[path], sources)):
        with locking(path, record.job) as is_free:
            # To start again, users remove the trainer's output directory.
            trainings = only(TrainingStarted, found[path])
            roots = with_moved(record.roots, found[path])
            is_gone = trainings and not any(
                each.loop[0] or (own and is_url(each.directory)) or exists(absolute(each.directory, roots))
                for each in trainings
            )
            if is_free and is_gone and not own and not discards:
                tell_user(f"{absolute(trainings[-1].directory, roots)} is gone, so this job begins a new run")
            if is_free and is_gone:
                _empty(path, record)
            elif is_free and discards:
                discard(path, record)
        if is_free or own:
            return path
        if not has_other_variables(found[path], sources) and _has_fixed_output(found[path]):
            raise RestartAbort(
                f"a running job with the same command saves its training in {path}: end that job, or give this one "
                "its own output directory and --checkpoint-dir"
            )
    return ""


def has_other_variables(events: list[Event], sources: Sources) -> bool:
    """Whether the run with these events had other values of the environment variables that its script names."""
    known = [each.fingerprint for each in only(TrainingStarted, events) if each.fingerprint]
    return bool(known and differing(known[-1].variables, sources.variables(known[-1])))


def in_store(name: str, continued: str) -> str:
    """Returns the directory that a run called ``name`` has in object storage. In a file system, `find` chooses one."""
    try:
        return continued or finished.current(name) if store_at(name) else name
    except OSError as error:
        raise abort_after(error, f"it is not known whether the run has a checkpoint: {error}") from None


def create(name: str, job: str) -> str:
    """Makes and locks the directory of a new run. If that is not possible, the first save explains why."""
    if store_at(name):
        return name
    for path in itertools.chain([name], (f"{name}.{number}" for number in itertools.count(2))):
        with contextlib.suppress(OSError):
            try:
                os.makedirs(path)
            except FileExistsError:
                continue
        with locking(path, job) as is_free:
            if is_free:
                break
    return path


@contextlib.contextmanager
def locking(path: str, job: str) -> Iterator[bool]:
    """Locks a run directory for ``job`` unless another job holds it, and yields whether it was free.

    The job keeps the lock after the block. Only one process at a time can be inside the block.
    """
    is_free = True
    if store_at(path):
        yield True
        return
    with contextlib.ExitStack() as stack:
        # Where the directory can't be written, or has no locks, nothing is checked.
        with contextlib.suppress(OSError):
            if path not in _locks:
                _locks[path] = os.open(os.path.join(path, LOCK), os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o666)
            fcntl.lockf(file := _locks[path], fcntl.LOCK_EX, 1)
            stack.callback(fcntl.lockf, file, fcntl.LOCK_UN, 1)
            is_free = not _has_other_job(file, job)
            if is_free:
                fcntl.lockf(file, fcntl.LOCK_SH, 1, _byte_of(job))
        yield is_free


def discard(path: str, record: RunRecord) -> None:
    """Deletes the run in a directory for ``--from-scratch``, unless a scheduler may only have repeated that option."""
    events = _events_in(path, tolerates=True)
    if is_repeated_start(events, os.environ.get(FROM_SCRATCH, "")):
        tell_user(
            f"--from-scratch has begun the run in {path} in an earlier container, so this job resumes it. To start "
            f"again, first run: {seamark_command('checkpoints delete --unfinished', path)}"
        )
    else:
        _empty(path, record)


def is_repeated_start(events: list[Event], start: str) -> bool:
    """Whether ``--from-scratch``, with the value ``start``, has begun this run in an earlier container of a pod."""
    first = next((note.value for note in only(Note, events) if note.name == BEGUN_ANEW), "")
    return bool(first != start and first.startswith(IN_POD) and start.startswith(IN_POD))


def _empty(path: str, record: RunRecord) -> None:
    """Deletes the run record and the saved states in a directory, unless they belong to this job."""
    events = _events_in(path, tolerates=True)
    if all(event.job != record.job for event in events):
        roots = with_moved(record.roots, events)
        if FROM_SCRATCH in os.environ and only(TrainingStarted, events):
            tell_user(f"--from-scratch deletes the earlier run in {path}, with its checkpoints")
        for training in only(TrainingStarted, events):
            if not f"{(state := absolute(training.directory, roots))}/".startswith(f"{path}/"):
                remove(state, roots)
        if store_at(path):
            remove(path, roots)
        _rescue_pieces(path, roots)
        for entry in Path(path).glob("*"):
            if entry.name not in (LOCK, ".seamark-unfinished"):
                shutil.rmtree(entry) if entry.is_dir() else entry.unlink()


def remove(path: str, roots: Mapping[str, str]) -> None:
    """Removes one of Seamark's directories. It is renamed first, so that a kill leaves no state without a record."""
    if path in _locks:
        os.close(_locks.pop(path))
    if os.path.basename(path).startswith(DIRECTORY) and (store := store_at(path)):
        # The states go first, for the same reason.
        for folder in (*(name for name in store.listing().folders if name not in (CHUNKS, OUTPUTS)), ""):
            store.delete_folder(folder)
        stored_records.forget(path)
    elif os.path.basename(path).startswith(DIRECTORY):
        _rescue_pieces(path, roots)
        with contextlib.suppress(OSError):
            os.rename(path, removed := f"{path}.removed-{os.getpid()}")
            path = removed
        shutil.rmtree(path, ignore_errors=True)


def _rescue_pieces(path: str, roots: Mapping[str, str]) -> None:
    if rescued := [*map(shown_path, pieces.rescue(path, roots))]:
        tell_user(f"the deleted run had set these files of its script aside, and they stay: {some(rescued, ', ')}")


def delete(path: str) -> None:
    """Removes a run at the user's request, with the finished states that it has elsewhere. Raises an OSError."""
    if is_in_use(path):
        raise OSError(f"a running job saves its training in {path}: end that job first")
    # Such a run was kept in its working directory. Only a state that names the run in its own record is the run's.
    events = _events_in(path, tolerates=True)
    roots = with_moved({".": os.path.dirname(path)}, events)
    for training in only(TrainingStarted, events):
        state = absolute(training.directory, roots)
        if (
            training.directory[0] != "$"
            and finished.is_finished(state)
            and training in _events_in(state, tolerates=True)
        ):
            remove(state, {})
    remove(path, {})
    if finished.exists(path):
        raise OSError(f"{path} could not be deleted: check its permissions")


def is_in_use(path: str, *, other_than: str = "") -> bool:
    """Whether a running job, ``other_than`` one, has locked a run's directory. Object storage has no locks."""
    with contextlib.suppress(OSError), open(os.path.join(path, LOCK), "rb") as file:
        return _has_other_job(file.fileno(), other_than)
    return False


def check_owner(states: Iterable[str]) -> None:
    """Raises an OSError if a newer job has taken over one of these directories in object storage."""
    for state in states:
        # A job that has only skipped the run's training owns nothing.
        if (store := store_at(state)) and store.location in JOBS and (names := store.listing().objects):
            Archive(store).check_owner(names)


def remove_finished(path: str, states: list[str], roots: Mapping[str, str]) -> bool:
    """Removes a run that has finished, unless a newer job has taken it over. Returns whether it is gone."""
    try:
        check_owner(states)
        for each in (path, *states):
            remove(each, roots)
    except OSError as error:
        tell_of_remains(error)
        return False
    return True


def tell_of_remains(error: OSError) -> None:
    """Tells the user why a run that has finished is neither removed nor marked."""
    tell_user(f"the run has finished, but its checkpoints stay, and the same command would resume them: {error}")


def exists(path: str) -> bool:
    """Whether a directory exists, or a store has anything at a URL."""
    return any(any_store(path).listing()) if is_url(path) else os.path.isdir(path)


def saved_steps(path: str) -> set[int]:
    """The steps that have a checkpoint in one training's directory. Raises an OSError if a store fails."""
    if store := store_at(path):
        return {save[0].step for save in saves.grouped(Archive(store).published()) if saves.may_be_complete(save)}
    markers = (file.stem for pattern in ("step_*.done", "shard-*/step_*.done") for file in Path(path).glob(pattern))
    snapshots = (file.parent.name for file in Path(path).glob("s*_*_*/rank-*") if _is_share(file))
    return {int(step) for name in (*markers, *snapshots) if (step := name.split("_")[1]).isdecimal()}


def _is_share(file: Path) -> bool:
    return file.suffix != ".tmp" and file.parent.name.startswith(("step_", "snapshot_"))


def saved_at(path: str) -> float:
    """When the newest state in a directory was saved; 0 if it has none. Raises an OSError if a store fails."""
    if store := store_at(path):
        found = store.listing()
        published = Archive(store).published(found.objects)
        times = [published[save[0]] for save in saves.grouped(published) if saves.may_be_complete(save)]
        inner = (saved_at(f"{path}/{name}") for name in found.folders if name not in (CHUNKS, OUTPUTS))
        return max([0.0, *times, *inner])
    with contextlib.suppress(OSError):
        # A failed save may leave a marker without its checkpoint, or a folder without a finished file.
        markers = [file for file in Path(path).rglob("step_*.done") if file.with_suffix(".pt").exists()]
        snapshots = [file for file in Path(path).rglob("s*_*_*/rank-*") if _is_share(file)]
        return max((file.stat().st_mtime for file in (*markers, *snapshots)), default=0.0)
    return 0.0


def unused_states(own: str, programs: Collection[str], roots: Mapping[str, str]) -> Iterator[str]:
    """Yields the sibling directories of ``own`` that hold a state of ``programs``, and that no running job uses."""
    parent, folders = os.path.dirname(own), []
    with contextlib.suppress(OSError):
        folders = any_store(parent, 0).listing().folders
    others = (path for name in folders if name.startswith(f"{DIRECTORY}-") and (path := f"{parent}/{name}") != own)
    for path in itertools.islice(others, MOST_NEIGHBOURS):
        events = _events_in(path, tolerates=True)
        trainings = only(TrainingStarted, events)
        moved = with_moved(roots, events)
        states = {absolute(each.directory, moved) for each in trainings if each.program in programs}
        is_open = not finished.has_ended(events) and any(map(saved_at, states)) and not finished.is_finished(path)
        if is_open and not is_in_use(path):
            yield path


def _events_in(path: str, *, tolerates: bool) -> list[Event]:
    try:
        return read_events(path)
    except DamagedRecord:
        if tolerates:
            return []
        raise


def _has_fixed_output(events: list[Event]) -> bool:
    """Whether a second job would write the same files. A trainer's output directory has a lock of its own."""
    made = [os.path.basename(each.path) for each in only(Wrote, events) if each.kind == "directory" and not each.stage]
    return any(each.loop[0] for each in only(TrainingStarted, events)) and not any(map(str.isdecimal, "".join(made)))


def _byte_of(job: str) -> int:
    return 2 + checksum(job) // 4


def _has_other_job(file: int, job: str) -> bool:
    """Whether a process of another job has its byte of the lock file."""
    own = _byte_of(job)
    return _is_locked(file, 1, own - 1) or _is_locked(file, own + 1, 0)


def _is_locked(file: int, start: int, length: int) -> bool:
    # Taking the lock even for a moment could make a starting job leave its run to this process.
    answer = fcntl.fcntl(file, fcntl.F_GETLK, FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, start, length, 0))
    return bool(FLOCK.unpack(answer)[0] != fcntl.F_UNLCK)
