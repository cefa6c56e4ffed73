"""Detects when a script requests a checkpoint that its run would ignore.

A run starts from the checkpoint that the script passes, but resumes from its own checkpoints after a failure. So rank 0
records the initial checkpoint next to the run's own.

Many scripts pass a checkpoint as soon as one exists. Requesting a different checkpoint after a failure is therefore not
an error.
"""

from __future__ import annotations

from pathlib import Path

NOTE = "began-with.txt"
REFUSED = "refused.txt"
"""A marker file for a rejected checkpoint. It stays until the next job, so that each restart fails the same way."""


def check_first_checkpoint(
    directory: Path, newest: Path | None, given: object, argument: str, *, restarted: bool = False
) -> None:
    """Records a run's initial checkpoint, or checks ``given`` against it. Call it on rank 0 before each start.

    Args:
        directory: the directory with the run's own checkpoints.
        newest: the checkpoint from which the run resumes, if any.
        given: the checkpoint that the script requests, if any.
        argument: the name of the argument that passes ``given``, for the error message.
        restarted: whether the job has restarted.

    Raises:
        ValueError: the run would resume from ``newest``, but did not start from ``given``.
    """
    note, refused = directory / NOTE, directory / REFUSED
    if not restarted:
        refused.unlink(missing_ok=True)
    if newest is None or (given is not None and Path(str(given)).absolute() == newest.absolute()):
        if given is None:
            note.unlink(missing_ok=True)
        else:
            directory.mkdir(parents=True, exist_ok=True)
            note.write_text(str(given))
        return
    began_so = given is None or (note.exists() and note.read_text() == str(given))
    if not began_so and (refused.exists() or not restarted):
        refused.touch()
        raise ValueError(
            f"{argument}={str(given)!r} would not be used: {directory} holds a run that did not start from that "
            f"checkpoint. Leave out {argument} to continue from {newest}, or use another directory"
        )
