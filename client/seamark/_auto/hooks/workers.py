"""Lets the workers that ``multiprocessing`` spawns, or takes from a fork server, record their lines as forks do.

Such a worker inherits neither the run nor its hooks. It gets an `Invitation` among the data that prepare it, and loads
the rest of Seamark only if it appends to a text file.
"""

from __future__ import annotations

import contextlib
import functools
import io
import os
import sys
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, NamedTuple

from seamark._base.patching import patch

if TYPE_CHECKING:
    from seamark._auto.files.log_writes import LogWrites

ACCEPT = """\
try:
    from {module} import accept
except Exception:
    pass
else:
    accept(fields)
"""
"""The worker runs this when it unpickles an invitation. It may have an interpreter that can't import Seamark."""


class Invitation(NamedTuple):
    """What a worker needs to add ranges to the table of its rank.

    Attributes:
        memory, board: the paths in ``/proc`` of the job's memory and of the rank's ``ForkedLogs``.
        start: the offset of the record's area in that memory.
        record: the attributes of the rank's ``RunRecord``.
        links: as for ``spelling.respelled``.
    """

    memory: str
    start: int
    board: str
    record: dict[str, Any]
    links: dict[str, str]

    def __reduce__(self) -> tuple[Any, ...]:
        return exec, (ACCEPT.format(module=__name__), {"fields": tuple(self)})


_invitation: Invitation | None = None


def watch_spawns() -> None:
    """Invites each process that ``multiprocessing`` prepares from now on. Call it once its ``spawn`` is imported."""
    spawn = sys.modules["multiprocessing.spawn"]
    original = spawn.get_preparation_data

    def get_preparation_data(name: str) -> dict[str, Any]:
        data: dict[str, Any] = original(name)
        with contextlib.suppress(OSError):
            data["seamark"] = _invite()
        return data

    patch(spawn, "get_preparation_data", get_preparation_data)


def _invite() -> Invitation | None:
    from seamark._auto.files import spelling
    from seamark._auto.run.script_run import current_run

    run = current_run()
    if not (run and run.watches_files and run.is_in_script and (area := run.record.area)):
        return None
    record = {name: getattr(run.record, name) for name in ("roots", "rank", "job", "restarts", "host", "places")}
    board = run.outputs.logs.writes.forked.share()
    return Invitation(f"/proc/{os.getpid()}/fd/{area.fd}", area.start, board, record, spelling.known_links())


def accept(fields: tuple[Any, ...]) -> None:
    """Follows the appends of this worker. One that may become a rank does so from the file hooks that it has."""
    global _invitation
    _invitation = Invitation(*fields)
    if "seamark._auto.hooks.file_hooks" not in sys.modules:
        patch(io, "open", following_appends(io.open))


def following_appends(original: Callable[..., Any]) -> Callable[..., Any]:
    """Returns ``original``, which is Python's ``open``. In an invited worker, it also follows the appends."""
    return functools.partial(_open, original) if _invitation else original


def _open(original: Callable[..., Any], /, file: Any, mode: Any = "r", *more: Any, **named: Any) -> Any:
    opened = original(file, mode, *more, **named)
    if "a" in mode and "b" not in mode and isinstance(file, str | os.PathLike):
        # The rank may have ended.
        with contextlib.suppress(OSError, ImportError):
            _follow(file, opened)
    return opened


def _follow(given: Any, file: Any) -> None:
    from seamark._auto.files import spelling
    from seamark._auto.hooks.callers import path_of_worker

    assert _invitation is not None
    if (path := path_of_worker(given)) and os.path.isfile(path):
        path = spelling.respelled(path, _invitation.links)
        _writes().forked.add(path)
        _writes().follow(path, file, is_of_fork=True)


@functools.cache
def _writes() -> LogWrites:
    from seamark._auto.files.appends import Appends
    from seamark._auto.files.children import ForkedLogs
    from seamark._auto.files.journal import Journal
    from seamark._auto.files.log_writes import LogWrites
    from seamark._auto.record.events import RunRecord
    from seamark._worker.host.host_memory import Area

    assert _invitation is not None
    record = RunRecord({})
    vars(record).update(_invitation.record)
    record.area = Area(os.open(_invitation.memory, os.O_RDWR), _invitation.start)
    writes = LogWrites(record, Journal([]), Appends(record), lambda _, size, __: size, lambda _: None)
    writes.forked = ForkedLogs(_invitation.board)
    return writes
