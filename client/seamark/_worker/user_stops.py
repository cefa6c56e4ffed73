"""Records that the user has ended a job, with Ctrl-C or by quitting a debugger. This module imports no torch.

Both raise an exception anywhere in a step, and the script may catch it and exit with code 0. Its run must then not
count as finished. The records are flags in the job's memory, which all processes of a host see.

The fork server sets the flag for Ctrl-C before it sends SIGINT, so the script keeps Python's own signal handler. From
then on a rank takes no snapshot, because its last update may be incomplete. The agent reads the flag for the debugger
when a worker fails, and ends the job instead of restarting it.
"""

from __future__ import annotations

from seamark._worker.host import launched
from seamark._worker.host.host_memory import DEBUGGER_QUIT, INTERRUPTED, SAVES_AT_SIGTERM, HostMemory

QUIT_REASON = "the debugger was quit, or its input has ended"

_memory: HostMemory | None = None
_has_quit = False


def is_job_interrupted() -> bool:
    """Returns whether the ranks on this host were sent SIGINT, because the user has stopped the job with Ctrl-C."""
    memory = _job_memory()
    return memory is not None and memory.has_flag(INTERRUPTED)


def ask_for_sigterm() -> None:
    """Makes Ctrl-C send SIGTERM to the ranks on this host, because the script saves its state only at that signal."""
    if memory := _job_memory():
        memory.set_flag(SAVES_AT_SIGTERM)


def has_quit_debugger() -> bool:
    """Returns whether the user has quit a debugger in this process, and the script has not trained on since."""
    return _has_quit


def note_debugger_quit(has_quit: bool = True) -> None:
    """Records that the user has quit a debugger. Pass False when the script has gone on training nevertheless."""
    global _has_quit
    if has_quit != _has_quit:
        _has_quit = has_quit
        if memory := _job_memory():
            memory.set_flag(DEBUGGER_QUIT, has_quit)


def _job_memory() -> HostMemory | None:
    global _memory
    # None is not kept: a standby process gets the job's memory only when it becomes a rank.
    _memory = _memory or launched.job_memory() or launched.rank_memory()
    return _memory
