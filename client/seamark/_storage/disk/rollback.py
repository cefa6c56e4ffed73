"""Reads the checkpoint that the user has chosen with ``--resume-step`` or ``--resume-from``, and moves later ones.

A cluster scheduler reruns the same command after each preemption. A marker file therefore records a rollback, and the
option is ignored from then on.
"""

from __future__ import annotations

import contextlib
import secrets
import time
from collections.abc import Collection, Sequence
from pathlib import Path

from seamark._base.aborts import RunRefused
from seamark._base.shortening import listed
from seamark._base.shown_paths import shown_path
from seamark._checkpoint_files.files import make_directory, marker_of, path_of
from seamark._checkpoint_files.saving import writing
from seamark._objects.archive import CHUNKS, Archive
from seamark._objects.saves import ABANDONED, ROLLBACK
from seamark._objects.store import ObjectStore
from seamark._state.schema import Shard
from seamark._storage.disk import snapshot_files
from seamark._storage.disk.object_directory import open_directory
from seamark._storage.disk.reader import StateReader
from seamark._storage.disk.state_directory import StateDirectory, name_of_part
from seamark._storage.interface import Found, Template
from seamark._torch.group import barrier, gather, of_rank, own_rank, world_size
from seamark._worker.connection.notices import tell_user


def roll_back(directory: StateDirectory, reader: StateReader, template: Template, step: int) -> Found | None:
    """Loads the checkpoint of ``step``, or returns None if the run already rolled back to it. Collective."""
    if of_rank(0, own_rank() == 0 and _marker(step) in directory.store.listing().objects):
        tell_user(
            f"--resume-step is ignored, because the run has gone back to step {step} before. To go back once more, "
            f"delete {directory.path}/{_marker(step)}"
        )
        return None
    if (found := reader.read_newest(template, only=step)) is None:
        steps = sorted(directory.all_steps(), reverse=True)
        others = (
            f"It has files of the steps {listed(map(str, steps))}"
            if steps
            else "Is this the same command that started the run?"
        )
        raise RunRefused(f"--resume-step: {directory.path} has no usable checkpoint of step {step}. {others}")
    return found


def read_parent(location: str, step: int, shards: Sequence[Shard], template: Template) -> Found:
    """Loads a checkpoint of another run, and changes nothing in its directory. Collective."""
    if found := StateReader(open_directory(location), list(shards)).read_newest(template, only=step):
        return found
    raise RunRefused(
        f"--resume-from: the checkpoint of step {step} in {location} is gone, incomplete or damaged, and this run has "
        "none of its own yet. Choose another with --resume-step: seamark checkpoints list --verify shows the steps"
    )


def drop_later(directory: StateDirectory, step: int, *, keeps_all: bool = False) -> None:
    """Removes the checkpoints and the anchor after ``step``, so that no job takes one of them for the newest.

    Pinned checkpoints, or with ``keeps_all`` all of them, move to a subfolder. The others are deleted, because the run
    computes the same steps again. Call it on all ranks once the script has accepted the state.
    """
    pins = {each for each in directory.pinned() if each > step}
    later = {each for each in directory.all_steps() if each > step and (keeps_all or each in pins)}
    # Hosts may have disks of their own.
    if kept := set().union(*gather(later)):
        folder = of_rank(0, f"{ABANDONED}{time.strftime('%Y%m%d-%H%M%S')}-{secrets.token_hex(2)}")
        with writing():
            if directory.has_manifests:
                _copy_objects(directory.store, kept, folder)
            else:
                _move_files(directory, kept, folder)
            if own_rank() == 0:
                for pin in pins & kept:
                    directory.store.put(f"{folder}/{_pin(pin)}")
        barrier()
    if own_rank() == 0 or not directory.has_manifests:
        directory.drop_after(step)
        directory.store.delete([*map(_pin, pins)])
        if min(open_directory(directory.of_anchors).all_steps(), default=step) > step:
            directory.drop_anchors()
    barrier()
    if kept:
        tell_user(f"the checkpoints after step {step} have moved to {shown_path(f'{directory.path}/{folder}')}")


def _move_files(directory: StateDirectory, steps: Collection[int], folder: str) -> None:
    place = Path(directory.path)
    paths = [path for path, step in snapshot_files.folders_in(place).items() if step in steps]
    for part in directory.parts():
        files = [path_of(place / name_of_part(part), step) for step in directory.steps(part).intersection(steps)]
        paths += [*files, *map(marker_of, files)]
    for path in paths:
        target = place / folder / path.relative_to(place)
        make_directory(target.parent)
        # Another rank with the same disk may have been first.
        with contextlib.suppress(FileNotFoundError):
            path.rename(target)


def _copy_objects(store: ObjectStore, steps: Collection[int], folder: str) -> None:
    """Copies checkpoints, because objects can't be renamed. The ranks share the chunks, and the manifests go last."""
    uploads = of_rank(0, [str(each) for each in Archive(store).published() if each.step in steps])
    chunks = [f"{CHUNKS}/{each}/{name}" for each in uploads for name in store.listing(f"{CHUNKS}/{each}").objects]
    for keys in (sorted(chunks), [f"{each}.json" for each in uploads]):
        for key in keys[own_rank() :: world_size()]:
            store.put(f"{folder}/{key}", store.get(key))
        barrier()


def record(directory: StateDirectory, step: int) -> None:
    """Records that ``--resume-step`` has had its effect."""
    if own_rank() == 0:
        directory.store.put(_marker(step))


def _pin(step: int) -> str:
    return f"step_{step:08d}.keep"


def _marker(step: int) -> str:
    return ROLLBACK.format(step=step)
