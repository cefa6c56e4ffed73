"""The worker of a command that may be a shell script. It runs the command, or continues that of the last worker."""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Mapping

from seamark._base import marks
from seamark._base.environment import ADDRESS, GENERATION, JOB, LOOPS_DIRECTORY, SHELL, for_helper
from seamark._base.proc import catches
from seamark._protocol.messages import RankLaunched
from seamark._worker.connection.notices import hand_over
from seamark._worker.shell import logs
from seamark._worker.shell.link import USER_SIGNALS, EndWorker, HolderLink, RunShell, WorkerArrived

KILL_TIMEOUT, KILL_PAUSE = 20.0, 0.02
"""The seconds to wait for the processes of an earlier shell to end, and between two looks at them."""


def can_hold(program: str) -> bool:
    """Whether the command that begins with ``program`` is more than one Python program, and its shell can be marked."""
    path = shutil.which(program)
    if path is None or "python" in os.path.basename(path) or not marks.mark_on(os.getpid()):
        return False
    with contextlib.suppress(OSError), open(path, "rb") as file:
        line = file.readline(256)
        return not (line.startswith(b"#!") and b"python" in line)
    return False


def run_shell(command: list[str], environ: Mapping[str, str]) -> int:
    """Runs ``command`` to its end, or until this process is ended. Returns its status as `subprocess` does."""
    mark = marks.shell_mark(environ[ADDRESS], environ[JOB])
    address = f"seamark-shell-{mark:x}"
    arrived = WorkerArrived(command, {**environ, SHELL: address})
    holder = _continued_holder(address, arrived) or _new_holder(address, arrived, mark)
    try:
        message = holder.ask(RunShell())
        if isinstance(message, int):
            _pass_signals_to(message)
            message = holder.receive()
        while not isinstance(message, EndWorker):
            # If a rank has failed, the agent ends this process before it answers.
            if message.has_trained and not hand_over(RankLaunched) and message.status:
                return int(message.status)
            message = holder.ask(None)
    except OSError:
        return -signal.SIGKILL
    return message.status


def _continued_holder(address: str, arrived: WorkerArrived) -> HolderLink | None:
    """Returns the holder of the last worker's shell if the shells of all hosts can go on."""
    holder = None
    number = 0
    with contextlib.suppress(OSError):
        holder = HolderLink.connect(address)
        number = holder.ask(arrived)
    if _all_hosts_are_at(number, arrived.environ):
        return holder
    if holder is not None:
        holder.close()
    return None


def _all_hosts_are_at(number: int, environ: Mapping[str, str]) -> bool:
    """Whether each host can go on with the rank set ``number``. Otherwise, ranks of different trainings would meet."""
    if environ["NNODES"] == "1" or environ[GENERATION] == "0":
        return number > 0
    with contextlib.suppress(ImportError, RuntimeError):
        from seamark._torch.job_store import all_hosts_agree

        return all_hosts_agree(f"seamark/shell/{environ[GENERATION]}", number, int(environ["NNODES"]))
    return False


def _new_holder(address: str, arrived: WorkerArrived, mark: int) -> HolderLink:
    end = time.monotonic() + KILL_TIMEOUT
    while marks.kill_marked(mark) and time.monotonic() < end:
        time.sleep(KILL_PAUSE)
    if runs := arrived.environ.get(LOOPS_DIRECTORY):
        logs.keep_unfinished(runs, arrived.environ["NODE_RANK"])
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(f"\0{address}")
        listener.listen(socket.SOMAXCONN)
        command = [sys.executable, "-P", "-m", "seamark._worker.shell.holder", str(listener.fileno())]
        environ = for_helper(os.environ)
        environ.pop(SHELL, None)
        process = subprocess.Popen(command, env=environ, pass_fds=[listener.fileno()], start_new_session=True)
    marks.put_mark(process.pid, mark)
    # It outlives this process, so `subprocess` need not warn that it still runs.
    process.returncode = 0
    holder = HolderLink.connect(address)
    holder.ask(arrived)
    return holder


def _pass_signals_to(shell: int) -> None:
    """Passes on Ctrl-C as a terminal does, and the signals that the shell traps. SIGTERM may mean only a restart."""

    def pass_on(number: int, _: object) -> None:
        with contextlib.suppress(ProcessLookupError):
            if number == signal.SIGINT:
                os.killpg(shell, number)
            elif catches(shell, number):
                os.kill(shell, number)

    for number in (signal.SIGINT, *USER_SIGNALS):
        signal.signal(number, pass_on)
