"""Starts a fork server (keeper), or connects to one that an earlier agent started."""

from __future__ import annotations

import asyncio
import contextlib
import os
import select
import signal
import socket
import struct
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from msgspec import convert

from seamark._base import open_files
from seamark._base.scheduling import unhurried
from seamark._base.system_calls import pidfd_open, pidfd_send_signal
from seamarkd.agent.actions.keeper_answers import KeeperError, ProcessInfo, Ready
from seamarkd.agent.actions.keeper_client import KeeperClient
from seamarkd.agent.actions.keeper_connection import KeeperConnection
from seamarkd.agent.host.processes import lives
from seamarkd.agent.keeper.base.huge_pages import with_huge_pages
from seamarkd.agent.keeper.base.requests import explained
from seamarkd.agent.keeper.server.job_code import DIRECTORY, program_in
from seamarkd.agent.rules.state import ProcessId
from seamarkd.common.worker_exits import exit_cause

KEEPER = Path(__file__).parents[1] / "keeper" / "__main__.py"
READY_TIMEOUT = 180.0
"""Seconds to wait for a fork server to start. Importing torch from a slow network file system can take a minute."""
CONNECT_INTERVAL = 0.01
SIGHUP_INTERVAL = 0.5
LOG_TAIL_CHARACTERS = 2000


async def start_keeper(
    python: str,
    socket_path: str,
    *,
    job: str,
    env: Mapping[str, str],
    cwd: str,
    log: str,
    epoch: int,
    on_exited: Callable[[ProcessInfo], None],
    on_closed: Callable[[str], None],
    on_gpu_wait: Callable[[str], None] | None = None,
    linger: float | None = None,
    preload: Sequence[str] | None = None,
    code_directory: str = "",
    stdin: bool = False,
    memory: int | None = None,
    umask: int = -1,
) -> KeeperClient:
    """Starts a fork server, which outlives this process.

    Args:
        python: the job's interpreter.
        socket_path: where the fork server listens, in a directory of mode 0700.
        job: the job's name.
        env: the job's environment. If a worker needs another value of a variable that is read when a program starts
            (``PYTHONPATH``, ``LD_LIBRARY_PATH``, ...), it is started by exec instead of fork.
        cwd: the job's working directory.
        log: the file to which the fork server's own output is appended.
        epoch: this agent's epoch.
        on_exited, on_closed, on_gpu_wait: as for ``KeeperConnection``. A new connection repeats the exits that no
            agent has acknowledged.
        linger: seconds without an agent after which the fork server ends all processes and itself; None: never.
        preload: the modules to import before workers start; None: the fork server's own list.
        code_directory: for the job's copy of Seamark. If the copy is there already, the fork server is started from it.
        stdin: the fork server gets the standard input of this process, for one of its workers.
        memory: a descriptor of the job's memory, if this process has one.
        umask: of the fork server and all that it starts; -1 for that of this process.

    Raises:
        KeeperError: the fork server could not be started, or was not ready in time. The code is "killed" if another
            process has killed it; then another try may succeed.
    """
    copied = program_in(code_directory)
    program = copied if code_directory and os.path.exists(copied) else str(KEEPER)
    command = [python, program, "--socket", socket_path]
    if linger is not None:
        command += ["--linger", str(linger)]
    if preload is not None:
        command += ["--preload", ",".join(preload)]
    if memory is not None:
        command += ["--memory", str(memory)]
    command += ["--job", job]
    try:
        with open(log, "ab") as output, unhurried():
            process = subprocess.Popen(
                command,
                env=with_huge_pages({**env, DIRECTORY: code_directory}),
                cwd=cwd,
                stdin=None if stdin else subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
                umask=umask,
                pass_fds=() if memory is None else (memory,),
                # The workers inherit the limit with which the fork server starts.
                preexec_fn=open_files.restorer(),
            )
    except OSError as error:
        raise KeeperError("spawn", f"can't start the fork server with {python} in {cwd}: {explained(error)}") from error
    try:
        async with asyncio.timeout(READY_TIMEOUT):
            sock = await _connect_to_child(process, socket_path, log)
            connection = KeeperConnection(sock, on_exited, on_closed, process, on_gpu_wait)
            try:
                return await _say_hello(connection, epoch, READY_TIMEOUT)
            except KeeperError as error:
                if error.code != "closed" or connection.superseded:
                    raise
            while process.poll() is None:
                await asyncio.sleep(CONNECT_INTERVAL)
            raise _ended_at_start(process.returncode, log)
    except TimeoutError:
        _kill_child(process)
        raise KeeperError("timeout", f"the fork server of job {job} was not ready after {READY_TIMEOUT:g} s") from None
    except BaseException:
        _kill_child(process)
        raise


async def find_keeper(
    socket_path: str,
    *,
    process: ProcessId | None = None,
    epoch: int,
    on_exited: Callable[[ProcessInfo], None],
    on_closed: Callable[[str], None],
    on_gpu_wait: Callable[[str], None] | None = None,
    timeout: float = READY_TIMEOUT,
) -> KeeperClient:
    """Connects to a running fork server, which may still be importing modules.

    Args:
        socket_path: where the fork server listens.
        process: the fork server's process, if it is known. If the socket was removed and this process lives, the agent
            tells it to create the socket again.
        epoch: this agent's epoch. Fork servers refuse an agent whose epoch is lower than that of an earlier one.
        on_exited, on_closed, on_gpu_wait: as for ``start_keeper``.
        timeout: seconds until the fork server has to listen, and then to answer.

    Raises:
        KeeperError: no fork server listens, or it refused, or it did not answer and was killed.
    """
    try:
        sock = _connect(socket_path)
    except OSError as error:
        found = None if process is None else await _make_listen(process, socket_path, timeout)
        if found is None:
            raise KeeperError("closed", f"no fork server answers on {socket_path}: {error.strerror}") from error
        sock = found
    connection = KeeperConnection(sock, on_exited, on_closed, on_gpu_wait=on_gpu_wait)
    try:
        return await _say_hello(connection, epoch, timeout)
    except BaseException as error:
        # A signal may have stopped the keeper. It must not go on later, when another keeper has its socket and workers.
        # Its process id is 0 here if it is in another PID namespace.
        if isinstance(error, KeeperError) and error.code == "timeout" and (pid := _listener_pid(sock)):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        connection.close()
        raise


async def _say_hello(connection: KeeperConnection, epoch: int, timeout: float) -> KeeperClient:
    answer = (await connection.ask({"type": "hello", "epoch": epoch}, timeout)).message
    return KeeperClient(connection, convert(answer, Ready))


def _connect(socket_path: str) -> socket.socket:
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    try:
        sock.connect(socket_path)
    except BaseException:
        sock.close()
        raise
    return sock


async def _connect_to_child(process: subprocess.Popen[bytes], socket_path: str, log: str) -> socket.socket:
    while True:
        try:
            sock = _connect(socket_path)
        except (FileNotFoundError, ConnectionRefusedError):
            pass
        except OSError as error:
            raise KeeperError("spawn", f"can't connect to {socket_path}: {error}") from error
        else:
            if _listener_pid(sock) == process.pid:
                return sock
            # Another keeper listens there. The new one will report that and end.
            sock.close()
        if process.poll() is not None:
            raise _ended_at_start(process.returncode, log)
        await asyncio.sleep(CONNECT_INTERVAL)


async def _make_listen(keeper: ProcessId, socket_path: str, timeout: float) -> socket.socket | None:
    """Sends SIGHUP to make a fork server recreate its socket, then connects to it.

    Returns None if the fork server has exited, or was killed because it did not listen within ``timeout`` seconds.
    """
    try:
        pidfd = pidfd_open(keeper.pid)
    except OSError:
        return None
    try:
        # Checked after the pidfd was opened: from then on the pidfd can't stand for a later process of this number.
        if not lives(keeper):
            return None
        ended = select.poll()
        ended.register(pidfd, select.POLLIN)
        deadline = time.monotonic() + timeout
        signal_at = 0.0
        while (now := time.monotonic()) < deadline and not ended.poll(0):
            if now >= signal_at:
                # Repeated, because a keeper that still imports modules ignores the signal.
                pidfd_send_signal(pidfd, signal.SIGHUP)
                signal_at = now + SIGHUP_INTERVAL
            await asyncio.sleep(CONNECT_INTERVAL)
            with contextlib.suppress(OSError):
                return _connect(socket_path)
        # It must not go on later, beside another keeper: without an agent it would stop its workers.
        pidfd_send_signal(pidfd, signal.SIGKILL)
    except ProcessLookupError:
        return None
    finally:
        os.close(pidfd)
    return None


def _listener_pid(sock: socket.socket) -> int:
    pid, _, _ = struct.unpack("3i", sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
    return int(pid)


def _ended_at_start(status: int, log: str) -> KeeperError:
    tail = Path(log).read_text(errors="replace")[-LOG_TAIL_CHARACTERS:].strip()
    output = f": {tail}" if tail else f"; {log} is empty"
    if status < 0:
        return KeeperError("killed", f"the fork server was {exit_cause(status).text} while it started{output}")
    return KeeperError("spawn", f"the fork server exited during startup with status {status}{output}")


def _kill_child(process: subprocess.Popen[bytes]) -> None:
    """Kills a fork server and reaps it asynchronously, because it may never exit if a file system hangs."""
    if process.poll() is not None:
        return
    process.kill()
    loop = asyncio.get_running_loop()
    pidfd = pidfd_open(process.pid)

    def reap() -> None:
        loop.remove_reader(pidfd)
        os.close(pidfd)
        process.wait()

    loop.add_reader(pidfd, reap)
