"""Keeps what a training has printed into a shell's log file, which ``>`` or ``tee`` empties in the command's next job.

The run's directory says where the training's part of the file begins. That part is copied to the directory when the
program exits, and before the next job starts its shell. The training then prints it again, if the file has lost it.
"""

from __future__ import annotations

import contextlib
import fcntl
import glob
import io
import json
import os
import stat
import sys
import termios
import time
from pathlib import Path
from typing import NamedTuple

from seamark._base import files, marks
from seamark._base.environment import STAND_IN
from seamark._objects.locations import any_store, store_at
from seamark._objects.store import ObjectStore

PLACE, COPY = "shell-log-{}.json", "shell-log-{}.txt"
"""The names in the run's directory, for each host. `PLACE` is removed once `COPY` is complete."""
TEE_TIMEOUT, TEE_PAUSE = 2.0, 0.05
"""The seconds to wait for ``tee`` to empty its pipe, and for it to write what it has read."""
PATIENCE = 5.0
"""The seconds to wait for a bucket that does not answer."""
SEARCHED_BYTES = 1 << 20
"""The least size of the pieces in which a log is searched."""


class ShellLog(NamedTuple):
    """The file to which a shell sends a program's standard output, and its size when the program has begun."""

    path: str
    start: int

    @classmethod
    def find(cls) -> ShellLog | None:
        """Returns the log of this process's program, if that writes to a file directly or through ``tee``."""
        with contextlib.suppress(KeyError, OSError):
            output = _output_of_program()
            for link in _files_of_tee(output) if stat.S_ISFIFO(os.stat(output).st_mode) else [output]:
                if stat.S_ISREG((status := os.stat(link)).st_mode) and status.st_nlink:
                    return cls(os.readlink(link), status.st_size)
        return None

    def note_in(self, run: str) -> None:
        """Records in a run's directory that its training writes to this log. An earlier attempt may have done so."""
        with contextlib.suppress(OSError):
            _store(run).put(PLACE.format(own_host()), json.dumps(self).encode(), only_new=True)

    def restore_from(self, run: str) -> None:
        """Prints the part that an earlier job has written again, unless the log still has it."""
        with contextlib.suppress(OSError):
            earlier = _store(run).get(COPY.format(own_host()))
            if not _contains(self.path, earlier):
                # Only through the shell's own descriptor does the later output come behind it.
                with open(os.dup(1), "wb") as output:
                    output.write(earlier)
                _replace(run, PLACE.format(own_host()), json.dumps(self).encode())


def own_host() -> str:
    """Returns the index of the host on which this program of a command runs."""
    return os.environ.get("NODE_RANK", "0")


def can_repeat_output(run: str) -> bool:
    """Whether the shell loses no output that it needs if the training in the directory ``run`` is left out."""
    if STAND_IN not in os.environ:
        return False
    with contextlib.suppress(OSError):
        if ShellLog.find():
            return COPY.format(own_host()) in _store(run).listing().objects
        output = os.stat(_output_of_program())
        # The holder leads the session, and reads the pipe to the job's log.
        held = glob.glob(f"/proc/{os.getsid(_stand_in())}/fd/*")
        return stat.S_ISCHR(output.st_mode) or any(_is_same(link, output) for link in held)
    return False


def keep(run: str, *, has_ended: bool) -> None:
    """Copies the part of an exiting program. After its end, the next training may write to the same file."""
    with contextlib.suppress(OSError, ValueError):
        if ShellLog.find():
            sys.stdout.flush()
            _wait_for_tee()
            _keep(run, own_host())
            if has_ended:
                _store(run).delete([PLACE.format(own_host())])


def keep_unfinished(runs: str, host: str) -> None:
    """Copies the parts of the interrupted trainings whose directories begin with ``runs``, before a shell starts."""
    parent, start = os.path.split(runs)
    with contextlib.suppress(OSError):
        for name in _store(parent or ".").listing().folders:
            with contextlib.suppress(FileNotFoundError, ValueError):
                if name.startswith(start):
                    _keep(os.path.join(parent, name), host)


def _keep(run: str, host: str) -> None:
    store = _store(run)
    copy = COPY.format(host)
    path, start = json.loads(store.get(PLACE.format(host)))
    kept = len(store.get(copy)) if copy in store.listing().objects else 0
    part = _read(path, start)
    # A job that has ended before it could restore the log has left less.
    if len(part) >= kept:
        _replace(run, copy, part)


def _store(run: str) -> ObjectStore:
    return any_store(run, PATIENCE)


def _replace(run: str, name: str, content: bytes) -> None:
    if store := store_at(run, PATIENCE):
        store.put(name, content)
    else:
        files.write(Path(run, name), content)


def _stand_in() -> int:
    return int(os.environ[STAND_IN].split()[0])


def _output_of_program() -> str:
    return f"/proc/{_stand_in()}/fd/1"


def _files_of_tee(output: str) -> list[str]:
    """Returns the links in /proc to the files of the ``tee`` that reads the pipe ``output``."""
    pipe = os.stat(output)
    for pid in marks.marked():
        with contextlib.suppress(OSError):
            if _is_same(f"/proc/{pid}/fd/0", pipe) and _read(f"/proc/{pid}/comm") == b"tee\n":
                # Its standard output comes last, because that is usually the terminal.
                numbers = sorted(map(int, os.listdir(f"/proc/{pid}/fd")), key=lambda number: (number < 3, number))
                return [f"/proc/{pid}/fd/{number}" for number in numbers]
    return []


def _wait_for_tee() -> None:
    if stat.S_ISFIFO(os.fstat(1).st_mode):
        end = time.monotonic() + TEE_TIMEOUT
        while any(fcntl.ioctl(1, termios.FIONREAD, bytes(4))) and time.monotonic() < end:
            time.sleep(TEE_PAUSE)
        time.sleep(TEE_PAUSE)


def _is_same(link: str, status: os.stat_result) -> bool:
    with contextlib.suppress(OSError):
        return os.path.samestat(os.stat(link), status)
    return False


def _contains(path: str, part: bytes) -> bool:
    """Whether a file contains ``part``. A log that many jobs have appended to may not fit into memory."""
    stride = max(len(part), SEARCHED_BYTES)
    with io.BufferedReader(io.FileIO(path)) as file:
        for start in range(0, os.fstat(file.fileno()).st_size + 1, stride):
            file.seek(start)
            if part in file.read(stride + len(part)):
                return True
    return False


def _read(path: str, start: int = 0) -> bytes:
    # The hooks of --auto-resume would take a file that ``open`` reads for the script's.
    with io.FileIO(path) as file:
        file.seek(start)
        return file.readall()
