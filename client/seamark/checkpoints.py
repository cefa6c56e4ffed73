"""Atomic checkpoints: even after a crash, a checkpoint is either complete or absent.

    seamark.checkpoints.save("ckpt", step, state)
    newest = seamark.checkpoints.latest("ckpt")
    state = seamark.checkpoints.load(newest) if newest else None

The checkpoint of step 42 is two files: ``step_00000042.pt``, written by `torch.save`, and its marker
``step_00000042.done`` with the size, SHA-256 and time of the first. The marker proves that the ``.pt`` is Seamark's.
Even after a SIGKILL or a power failure, each ``.pt`` that Seamark wrote has its marker, and was complete when it got
its final name. A ``.pt`` without a marker belongs to another program and is not touched.

To achieve this, `save` works in this order:

1. write both files in a hidden directory that Seamark has created and signed, and fsync them;
2. move the marker into place, fsync the directory, move the ``.pt`` into place, fsync the directory;
3. remove the ``.pt`` files that are too old, fsync the directory, remove their markers.

Moving a file into place never overwrites another file. Readers ignore a marker without its ``.pt``.

Only one process at a time may write a directory; any number may read it. A save locks its files (flock) until it is
done, and the kernel releases the locks of a killed process. So `clean` can tell what a killed save has left from what
another process is writing, also on another host if the file system supports that. On a file system without locks
`clean` removes nothing.
"""

from __future__ import annotations

from seamark._checkpoint_files.marks import CheckpointError
from seamark._checkpoint_files.reading import Checkpoint, latest, list_valid, load, verify
from seamark._checkpoint_files.saving import save
from seamark._checkpoint_files.tidying import clean, prepare

__all__ = ["Checkpoint", "CheckpointError", "clean", "latest", "list_valid", "load", "prepare", "save", "verify"]

# In help(), tracebacks, and pickles that ranks of different releases exchange.
for _public in (Checkpoint, clean, latest, list_valid, load, prepare, save, verify):
    _public.__module__ = __name__
