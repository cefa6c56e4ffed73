"""Leaves a command's exit code in a file, for a batch script whose launcher may report another one.

If the kernel has killed any process of a Slurm step for memory, srun exits with 1, even if the job has recovered.
"""

from __future__ import annotations

import os
import socket
import sys

from seamark._base.job_settings import EXIT_CODE_DIR


def take_directory() -> str:
    """Returns the directory for `write_exit_code`, and removes its variable, so that no child process writes there."""
    directory = EXIT_CODE_DIR.read()
    os.environ.pop(EXIT_CODE_DIR.name, None)
    return directory and os.path.abspath(directory)


def write_exit_code(directory: str, code: int) -> None:
    """Writes ``code`` to a file of this process in ``directory``, unless that is empty. A failure is only printed."""
    if not directory:
        return
    try:
        with open(os.path.join(directory, f"{socket.gethostname()}.{os.getpid()}"), "w") as file:
            print(code, file=file)
    except OSError as error:
        print(f"seamark: can't write the exit code to {directory} ({EXIT_CODE_DIR}): {error.strerror}", file=sys.stderr)
