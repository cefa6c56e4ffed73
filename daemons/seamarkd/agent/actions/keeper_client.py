"""The agent's client for the fork server, which starts, signals, lists and stops a job's processes."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from collections.abc import Mapping, Sequence

from seamark._base.system_calls import pidfd_open, pidfd_send_signal
from seamarkd.agent.actions.keeper_answers import (
    KeeperError,
    ProcessHandle,
    Ready,
    close_all,
    handle_of,
)
from seamarkd.agent.actions.keeper_connection import KeeperConnection, next_answer
from seamarkd.agent.host.processes import ends_within
from seamarkd.agent.keeper.base.requests import STORE_SLOT, Message

REQUEST_TIMEOUT = 10.0
STOP_TIMEOUT = 15.0
"""Seconds that a fork server has to answer a stop request, in addition to the grace period."""


class KeeperClient:
    """Client for a connected fork server. Requests raise KeeperError if they are refused or time out.

    Args:
        connection: the connection to the fork server.
        ready: the fork server's reply to ``hello``.
    """

    def __init__(self, connection: KeeperConnection, ready: Ready) -> None:
        self.connection = connection
        self.ready = ready
        self.unsaved = ""
        """After a final stop: why the emergency checkpoint may be missing."""

    async def start_worker(
        self,
        slot: str,
        incarnation: str,
        argv: Sequence[str],
        *,
        env: Mapping[str, str],
        cwd: str,
        log: str,
        num_threads: int,
        module: bool = False,
        cpus: Sequence[int] = (),
        stdin: bool = False,
    ) -> ProcessHandle:
        """Starts a worker, which waits for ``release``. If the fork server is killed before that, the worker ends.

        For the same slot and incarnation, the answer is always the same process. If the answer comes too late or
        without descriptors, the worker is killed.

        Args:
            slot: the member that the worker fills.
            incarnation: the id of this process.
            argv: the script and its arguments; with ``module``, the module's name and its arguments.
            env: the whole environment. The fork server adds OMP_NUM_THREADS, SEAMARK_PROGRESS_FD and SEAMARK_MEMORY_FD.
            cwd: the working directory.
            log: the file to which the worker's output is appended.
            num_threads: the threads of torch and of numpy's linear algebra.
            module: runs the module as ``python -m`` does.
            cpus: the CPUs that the worker is bound to; none: all that the fork server has.
            stdin: the worker gets the fork server's standard input instead of /dev/null.
        """
        return await self._start(
            {
                "type": "start",
                "kind": "worker",
                "slot": slot,
                "incarnation": incarnation,
                "argv": list(argv),
                "env": dict(env),
                "cwd": cwd,
                "log": log,
                "num_threads": num_threads,
                "module": module,
                "cpus": list(cpus),
                "stdin": stdin,
                "held": True,
            }
        )

    async def imports(self) -> str | None:
        """Returns a worker's import log for ``expect_workers`` on another node, or None during an import."""
        fds = (await self.connection.ask({"type": "imports"}, REQUEST_TIMEOUT)).fds
        try:
            return os.pread(fds[0], os.fstat(fds[0]).st_size, 0).decode() if fds else None
        finally:
            close_all(fds)

    async def expect_workers(self, workers: Sequence[Message], imports: str) -> None:
        """Forks a standby process for each expected worker and has it import the modules in ``imports``.

        A worker has ``argv``, ``env``, ``cwd``, ``num_threads``, ``module`` and ``cpus`` as in ``start_worker``.
        """
        await self._ask({"type": "warm", "workers": list(workers), "imports": imports})

    async def are_standbys_ready(self) -> bool:
        """Whether the standby processes of ``expect_workers`` have imported all that they can."""
        return bool((await self._ask({"type": "spares"}))["ready"])

    async def release(self, slot: str, incarnation: str) -> None:
        """Lets a worker run. A second call has no effect."""
        await self._ask({"type": "release", "slot": slot, "incarnation": incarnation})

    async def start_store(
        self, incarnation: str, *, host: str, port: int, env: Mapping[str, str], log: str
    ) -> ProcessHandle:
        """Starts the server of the job's TCPStore, or starts it again on the same host and port.

        The fork server holds the listening socket, so clients can connect while no server runs, and wait.

        Args:
            incarnation: the id of this process.
            host: a numeric address of this node.
            port: 0: any free port; the answer names it.
            env: the whole environment.
            log: the file to which the server's output is appended.
        """
        return await self._start(
            {
                "type": "start",
                "kind": "store",
                "slot": STORE_SLOT,
                "incarnation": incarnation,
                "host": host,
                "port": port,
                "env": dict(env),
                "log": log,
            }
        )

    async def signal(self, slot: str, incarnation: str, signum: int, *, group: bool = True) -> bool:
        """Signals a process, or its process group, which may outlive it. Returns whether there was such a process."""
        answer = await self._ask(_signal(slot, incarnation, signum, group=group))
        return int(answer["reached"]) > 0

    async def list_processes(self) -> list[ProcessHandle]:
        """All processes whose exit was not acknowledged. Those that live have descriptors."""
        found: list[ProcessHandle] = []
        request: Message = {"type": "list"}
        with self.connection.request(request) as answers:
            try:
                while (packet := await next_answer(answers, request, REQUEST_TIMEOUT)).message["type"] != "listed":
                    found.append(handle_of(packet))
            except BaseException:
                for handle in found:
                    handle.close()
                raise
        return found

    async def acknowledge(self, slot: str, incarnation: str) -> None:
        """Tells the fork server to forget a process that has ended. Its process group can't be signalled any more."""
        await self._ask({"type": "acknowledge", "slot": slot, "incarnation": incarnation})

    async def tell_writer(self, **fields: object) -> None:
        """Sends a ``writer`` request, which controls the emergency checkpoint writer.

        Errors are ignored, because ``stop`` reports any problem of the writer.
        """
        with contextlib.suppress(KeeperError):
            await self._ask({"type": "writer", **fields})

    async def end_grace(self) -> None:
        """Ends the grace period of the stop that is in progress. That stop reports any error."""
        with contextlib.suppress(KeeperError):
            await self.stop(0.0, final=False)

    async def stop(
        self,
        grace: float,
        *,
        final: bool = True,
        hasty: bool = False,
        save: bool = True,
        save_timeout: float = 0.0,
        interrupt: bool = False,
        succeeded: bool = False,
    ) -> list[int]:
        """Ends all workers and the processes that they left: SIGTERM, and SIGKILL ``grace`` seconds later.

        With ``final`` the store and the fork server end too. If the fork server does not answer then, it is killed, and
        its workers keep running. With ``hasty``, the fork server does not wait for the destructors of a worker whose
        script has failed or exited, unless the worker has children or a file open for writing. With ``save``, a final
        stop saves the newest snapshot, which may take ``save_timeout`` seconds longer. With ``interrupt``, the workers
        get SIGINT instead of SIGTERM. With ``succeeded``, the runs that have ended are removed or marked as finished.

        Returns:
            the ids of processes that even SIGKILL did not end.
        """
        timeout = grace + save_timeout + STOP_TIMEOUT
        request = {"type": "stop", "grace": grace, "final": final, "hasty": hasty, "save": save, "interrupt": interrupt}
        request["succeeded"] = succeeded
        if not final:
            return list((await self._ask_to_stop(request, timeout))["left"])
        self.connection.expect_close()
        pidfd: int | None
        try:
            pidfd = pidfd_open(self.ready.pid)
        except ProcessLookupError:
            raise KeeperError("closed", "the fork server has already exited") from None
        except OSError:
            # There is no free file descriptor. The end of the connection is almost as good a sign.
            pidfd = None
        try:
            answer = await self._ask_to_stop(request, timeout)
            left = list(answer["left"])
            self.unsaved = answer["unsaved"]
            if not await self._ended(pidfd, timeout):
                raise KeeperError("timeout", f"the fork server did not end within {timeout:g} s")
        except KeeperError as error:
            if error.code == "timeout":
                self._kill(pidfd)
            raise
        finally:
            if pidfd is not None:
                os.close(pidfd)
        self.close()
        return left

    def close(self) -> None:
        """Closes the connection; see ``KeeperConnection.close``."""
        self.connection.close()

    async def _ask(self, request: Message) -> Message:
        return (await self.connection.ask(request, REQUEST_TIMEOUT)).message

    async def _ask_to_stop(self, request: Message, timeout: float) -> Message:
        """Returns the last answer to a stop. Each report that it is under way starts the ``timeout`` again."""
        with self.connection.request(request) as answers:
            while True:
                answer = (await next_answer(answers, request, timeout)).message
                if answer["type"] != "saving":
                    return answer

    async def _start(self, request: Message) -> ProcessHandle:
        try:
            return handle_of(await self.connection.ask(request, REQUEST_TIMEOUT))
        except KeeperError as error:
            if error.code in ("timeout", "system"):
                # The keeper may have started the process, or may start it later. No agent would watch it.
                kill = _signal(request["slot"], request["incarnation"], signal.SIGKILL, group=True)
                with contextlib.suppress(KeeperError), self.connection.request(kill):
                    pass
            raise

    async def _ended(self, pidfd: int | None, timeout: float) -> bool:
        if pidfd is not None:
            return await ends_within(pidfd, timeout)
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self.connection.closed.wait(), timeout)
        return self.connection.closed.is_set()

    def _kill(self, pidfd: int | None) -> None:
        with contextlib.suppress(ProcessLookupError):
            if pidfd is not None:
                pidfd_send_signal(pidfd, signal.SIGKILL)
            elif not self.connection.closed.is_set():
                # While the connection is open, the process id is still the keeper's.
                os.kill(self.ready.pid, signal.SIGKILL)


def _signal(slot: str, incarnation: str, signum: int, *, group: bool) -> Message:
    return {"type": "signal", "slot": slot, "incarnation": incarnation, "signum": int(signum), "group": group}
