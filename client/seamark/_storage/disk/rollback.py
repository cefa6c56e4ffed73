"""Reads the checkpoint that the user has chosen with ``--resume-step`` or ``--resume-from``.

A cluster scheduler reruns the same command after each preemption. A marker file therefore records a rollback, and the
option is ignored from then on.
"""

from __future__ import annotations

from collections.abc import Sequence

from seamark._base.aborts import RunRefused
from seamark._base.shortening import listed
from seamark._objects.saves import ROLLBACK
from seamark._state.schema import Shard
from seamark._storage.disk.object_directory import open_directory
from seamark._storage.disk.reader import StateReader
from seamark._storage.disk.state_directory import StateDirectory
from seamark._storage.interface import Found, Template
from seamark._torch.group import barrier, of_rank, own_rank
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


def drop_later(directory: StateDirectory, step: int) -> None:
    """Deletes the checkpoints and the anchor after ``step``.

    Call it on all ranks once the script has accepted the state.
    """
    # Hosts may have disks of their own.
    if own_rank() == 0 or not directory.has_manifests:
        directory.drop_after(step)
        if min(open_directory(directory.of_anchors).all_steps(), default=step) > step:
            directory.drop_anchors()
    barrier()


def record(directory: StateDirectory, step: int) -> None:
    """Records that ``--resume-step`` has had its effect."""
    if own_rank() == 0:
        directory.store.delete([f"step_{later:08d}.keep" for later in directory.pinned() if later > step])
        directory.store.put(_marker(step))
        tell_user(f"the run has gone back to step {step}, and its later checkpoints are deleted")


def _marker(step: int) -> str:
    return ROLLBACK.format(step=step)
