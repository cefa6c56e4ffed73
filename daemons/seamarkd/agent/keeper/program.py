"""The fork server's command line. It runs the fork server, or a worker or store that the fork server starts by exec."""

from __future__ import annotations

import argparse
import contextlib
import ctypes
import os
import signal
import sys
from typing import NoReturn

from .base.huge_pages import restore
from .base.log import log_line
from .base.memory import keepers_memory
from .base.processes import show_command_line
from .children.child_process import Task, add_options, task_of, wait_at_gate
from .children.worker import run_and_exit
from .imports.preload import PRELOAD, THREAD_VARIABLES, preload
from .server.connection import CannotListenError, Listener, leads_here, listen_again
from .server.job_code import DIRECTORY, JobCode, back_up_own_copy
from .server.launch import Launcher
from .server.loop import Keeper
from .shared import open_files, own_descriptor, source_files

PR_SET_CHILD_SUBREAPER = 36


def keep(options: argparse.Namespace) -> Task:
    """Run the fork server. Returns only in a forked child, with the task that the child must run."""
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    # An agent may send SIGHUP, to have the socket restored, while the modules are still being imported.
    signal.signal(signal.SIGHUP, lambda *_: None)
    try:
        listener = Listener(listen_again(options.socket))
    except CannotListenError as error:
        sys.exit(str(error))
    # This comes before the imports, during which the last other process that has the memory may end.
    memory = keepers_memory(options.socket, options.memory)
    environ = dict(os.environ)
    # Otherwise the libraries loaded now start threads. Each worker gets an environment of its own.
    os.environ.update(dict.fromkeys(THREAD_VARIABLES, "1"))
    code = JobCode(os.environ.pop(DIRECTORY, ""))
    os.environ.update(code.variables(os.environ))
    source_files.SOURCE_FILES.watch_imports()
    code.read_release()
    own_descriptor.prepare()
    preloaded = preload(filter(None, options.preload.split(",")))
    if preloaded.reason:
        log_line(f"workers are started by exec, not forked: {preloaded.reason}")
    # This comes after the imports, so that workers keep a limit that a preloaded module has set.
    open_files.raise_limit()
    keeper = Keeper(listener, Launcher(environ, preloaded, code, memory), preloaded, options.linger)
    forked = keeper.serve()
    if forked is not None:
        return forked.become(keeper.close)
    if leads_here(options.socket):
        os.unlink(options.socket)
    if options.linger == 0 and not keeper.has_agent:
        # A standalone run was killed, and no other agent comes to clean up.
        code.remove()
    # An ordinary exit would free torch, which takes seconds.
    os._exit(0)


def main(argv: list[str]) -> Task:
    """Parse the command line and return the task for this process. Never returns in the fork server itself."""
    parser = argparse.ArgumentParser(prog="keeper", allow_abbrev=False)
    parser.add_argument("--socket", help="the unix socket to listen on")
    parser.add_argument("--linger", type=float, help="seconds to wait for another agent (default: for ever)")
    parser.add_argument("--memory", type=int, help="an inherited descriptor of the job's memory")
    parser.add_argument("--preload", default=",".join(PRELOAD), help="modules to import, separated by commas")
    # As the remainder, a name may begin with a dash.
    parser.add_argument("--job", nargs=argparse.REMAINDER, help="the job's name, by which agents find this process")
    add_options(parser)
    own, script = (argv[: argv.index("--")], argv[argv.index("--") + 1 :]) if "--" in argv else (argv, [])
    options = parser.parse_args(own)
    task = task_of(options, script)
    if task is not None:
        if options.gate is not None:
            wait_at_gate(options.gate)
        back_up_own_copy()
        source_files.SOURCE_FILES.watch_imports()
        return task
    if options.socket is None or options.job is None:
        parser.error("--socket and --job are needed")
    return keep(options)


def run(argv: list[str]) -> NoReturn:
    """Run what the command line says, in this process and in every process forked from it."""
    # It fails if this process leads a group already, which serves as well.
    with contextlib.suppress(PermissionError):
        os.setsid()
    restore(os.environ)
    open_files.restore_after_exec(os.environ)
    task = main(argv)
    show_command_line(task.command_line())
    sys.stdout.reconfigure(line_buffering=True)  # type: ignore[union-attr]
    run_and_exit(task.run)
