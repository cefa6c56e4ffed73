"""The progress page and the death watch, with real processes."""

from __future__ import annotations

import asyncio
import os
import random
import signal
import sys
import tempfile
import time
from pathlib import Path

import pytest

from seamark._base.system_calls import pidfd_send_signal
from seamark._worker.activity.canaries import Canaries
from seamark._worker.activity.progress import ProgressPage, create, incarnation_hash
from seamarkd.agent.actions import death_watch as watch
from seamarkd.agent.actions.death_watch import DeathWatch
from seamarkd.agent.actions.keeper_answers import ProcessInfo
from support.keepers import (
    Session,
    keeper,
    play,
)
from support.standalone import until, wait_for

pytestmark = pytest.mark.integration


WATCHED = """
    import mmap, os, signal, sys
    from seamark._worker.activity.canaries import Canaries
    from seamark._worker.activity.progress import ProgressPage
    page = ProgressPage.from_env("incarnation")
    canaries = Canaries(page)
    # In small pages, which take longest to free.
    ballast = mmap.mmap(-1, int(sys.argv[1]) or 4096, mmap.MAP_PRIVATE)
    for start in range(0, len(ballast), 4096):
        ballast[start] = 1
    print("ready", flush=True)
    for line in open("orders"):
        exec(line)
"""


class Watched:
    """A worker with canaries that a death watch looks at, and that does what is written to it."""

    def __init__(self, session: Session) -> None:
        self.session = session
        self.deaths: list[tuple[str, float]] = []
        self.told_at = 0.0

    async def start(self, megabytes: int = 0, script: str = WATCHED) -> None:
        fifo = self.session.directory / "orders"
        fifo.unlink(missing_ok=True)
        os.mkfifo(fifo)
        path = self.session.script(script, "watched.py")
        self.session.log("watched").unlink(missing_ok=True)
        incarnation = f"incarnation{random.SystemRandom().getrandbits(32)}"
        self.held = await self.session.start("watched", path, str(megabytes << 20), incarnation=incarnation)
        await self.session.printed("watched")
        self.page = ProgressPage(self.held.page)
        self.watch = DeathWatch(self.held.process.pid, self.held.pidfd, self.page, self._on_death)
        assert self.watch.arm()

    def _on_death(self, how: str, at: float) -> None:
        self.deaths.append((how, at))
        self.told_at = time.monotonic()

    def order(self, statement: str) -> None:
        (self.session.directory / "orders").write_text(statement + "\n")

    async def death(self) -> tuple[str, float]:
        await until(lambda: bool(self.deaths), "the watch to see the death")
        return self.deaths[0]

    async def end(self) -> ProcessInfo:
        exited = await self.session.next_exit()
        # A second call would come by now.
        await asyncio.sleep(0.1)
        assert len(self.deaths) == 1
        self.watch.close()
        self.page.close()
        return exited


def test_a_death_is_seen_before_the_memory_is_freed(directory: Path) -> None:
    async def scenario() -> None:
        async with keeper(directory) as session:
            canary, process = [], []
            for manner in ("killed", "killed", "exits"):
                watched = Watched(session)
                await watched.start(megabytes=1024)
                killed = time.monotonic()
                if manner == "killed":
                    pidfd_send_signal(watched.held.pidfd, signal.SIGKILL)
                else:
                    watched.order("os._exit(7)")
                how, at = await watched.death()
                exited = await watched.end()
                assert exited.at is not None
                assert how == "canary"
                # Freeing a gigabyte takes several times as long as this margin.
                assert killed < at < watched.told_at < exited.at - 0.01
                canary.append(watched.told_at - killed)
                process.append(exited.at - killed)
            for what, times in (("canary", canary), ("exit status", process)):
                shown = ", ".join(f"{seconds * 1e3:.1f}" for seconds in sorted(times))
                print(f"death of a worker with 1 GiB seen by {what} after {shown} ms")

    play(scenario())


@pytest.mark.parametrize(
    ("order", "status"),
    [("sys.exit(3)", 3), ("1 / 0", 1), ("raise SystemExit", 0)],
)
def test_a_clean_end_is_no_death_by_canary(directory: Path, order: str, status: int) -> None:
    async def scenario() -> None:
        async with keeper(directory) as session:
            watched = Watched(session)
            await watched.start(megabytes=64)
            watched.order(order)
            how, _ = await watched.death()
            exited = await watched.end()
            assert (how, exited.status) == ("pidfd", status)

    play(scenario())


@pytest.mark.parametrize("ending", ["os.kill(os.getpid(), signal.SIGSEGV)", "os.abort()"])
def test_every_other_end_is_seen_once(directory: Path, ending: str) -> None:
    async def scenario() -> None:
        async with keeper(directory) as session:
            watched = Watched(session)
            await watched.start()
            watched.order(ending)
            await watched.death()
            assert (await watched.end()).status != 0

    play(scenario())


def test_canaries_that_end_alone_are_not_taken_for_a_death(directory: Path, caplog: pytest.LogCaptureFixture) -> None:
    async def scenario() -> None:
        async with keeper(directory) as session:
            watched = Watched(session)
            await watched.start()
            old = watched.page.canaries
            # Executing a program ends all threads but one; the page goes on, with new canaries.
            watched.order("os.execv(sys.executable, [sys.executable, 'watched.py', '0'])")
            await session.printed("watched", 2)
            await until(lambda: "the process lives on" in caplog.text, "the watch to give the canaries up")
            assert watched.deaths == []
            assert set(watched.page.canaries).isdisjoint(old)
            assert watched.page.owner == watched.held.process.pid
            assert watched.watch.arm()
            os.kill(watched.held.process.pid, signal.SIGKILL)
            assert (await watched.death())[0] == "canary"
            await watched.end()

    play(scenario())


def test_a_thread_id_of_another_process_is_no_canary(directory: Path) -> None:
    async def scenario() -> None:
        async with keeper(directory) as session:
            script = WATCHED.replace("canaries = Canaries(page)", "page.set_canaries([os.getppid()])")
            watched = Watched(session)
            with pytest.raises(AssertionError):
                await watched.start(script=script)
            assert watched.page.canaries == (session.client.ready.pid,)
            assert not watched.watch.arm()
            os.kill(watched.held.process.pid, signal.SIGKILL)
            assert (await watched.death())[0] == "pidfd"
            await watched.end()

    play(scenario())


def test_a_kernel_without_thread_pidfds_is_said_once_and_the_process_is_watched(
    directory: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    # A flag that no kernel knows is refused as an old kernel refuses this one.
    monkeypatch.setattr(watch, "_PIDFD_THREAD", 1 << 30)
    monkeypatch.setattr(watch, "_thread_pidfds_missing", False)

    async def scenario() -> None:
        async with keeper(directory) as session:
            watched = Watched(session)
            with pytest.raises(AssertionError):
                await watched.start()
            assert not watched.watch.arm()
            assert caplog.text.count("no pidfd for a thread") == 1
            os.kill(watched.held.process.pid, signal.SIGKILL)
            assert (await watched.death())[0] == "pidfd"
            await watched.end()

    play(scenario())


def test_a_page_carries_what_its_worker_writes_and_outlives_it(directory: Path) -> None:
    async def scenario() -> None:
        async with keeper(directory) as session:
            path = session.script(
                """
                import os, sys
                from seamark._worker.activity.progress import ProgressPage
                page = ProgressPage.from_env("incarnation")
                for _ in range(41):
                    page.ping()
                page.iteration, page.step, page.checkpoint, page.wrapped = 3, 200, 150, True
                if os.fork() == 0:
                    # A child's pings would count for nobody; its normal end is its own affair.
                    for _ in range(2):
                        try:
                            page.ping()
                        except RuntimeError as error:
                            assert "a child of the worker" in str(error)
                        else:
                            sys.exit("it pinged")
                    assert not page.shared
                    assert not ProgressPage.from_env("child").shared
                    sys.exit(0)
                assert os.wait()[1] == 0
                assert not page.goodbye
                page.ping()
                """
            )
            held = await session.start("worker", path)
            assert (await session.next_exit()).status == 0, session.log("worker").read_text()
            page = ProgressPage(held.page)
            assert page.attached
            assert page.goodbye
            assert (page.pings, page.iteration, page.step, page.checkpoint) == (42, 3, 200, 150)
            assert page.wrapped
            assert page.owner == held.process.pid
            assert page.incarnation == incarnation_hash("incarnation") != incarnation_hash("child")
            with pytest.raises(TypeError):
                page.ping()
            with pytest.raises(OSError, match="Operation not permitted"):
                os.ftruncate(held.page, 0)
            page.close()

    play(scenario())


def test_a_page_of_another_version_is_refused_with_both_versions_named() -> None:
    fd = create()
    page = ProgressPage(fd)
    assert not page.attached
    assert page.pings == page.owner == 0
    os.pwrite(fd, ((0x5345414D41524B << 8) | 9).to_bytes(8, sys.byteorder), 0)
    with pytest.raises(ValueError, match=r"0x5345414d41524b and version 9, expected are 0x5345414d41524b and 2"):
        ProgressPage(fd)
    with pytest.raises(ValueError, match="version 9"):
        _ = page.attached
    page.close()
    os.close(fd)
    with tempfile.TemporaryFile() as short, pytest.raises(ValueError, match="4096 bytes"):
        ProgressPage(short.fileno())


def test_without_a_page_of_ones_own_nobody_is_written_to(directory: Path) -> None:
    victim = directory / "victim"
    victim.write_bytes(bytes(4096))
    with victim.open("rb+") as file:
        for number in ("", "x", "999999", str(file.fileno())):
            page = ProgressPage.from_env("incarnation", {"SEAMARK_PROGRESS_FD": number})
            page.ping()
            assert not page.shared
            assert page.pings == 1
    assert victim.read_bytes() == bytes(4096)


def test_more_canaries_than_the_page_has_room_for_are_refused() -> None:
    page = ProgressPage.from_env("incarnation", {})
    with pytest.raises(ValueError, match="4 canaries, not 5"):
        page.set_canaries([1, 2, 3, 4, 5])
    Canaries(page, count=4)
    assert len(set(page.canaries)) == 4


def test_a_ping_takes_less_than_a_microsecond() -> None:
    fd = create()
    page = ProgressPage.from_env("incarnation", {"SEAMARK_PROGRESS_FD": str(fd)})
    assert page.shared

    def nanoseconds() -> float:
        began = time.thread_time_ns()
        for _ in range(10_000):
            page.ping()
        return (time.thread_time_ns() - began) / 10_000

    # A shared processor is several times slower for a while. The figure is that of benchmarks/overhead.py.
    wait_for("a round in which a ping takes less than 1,000 ns", lambda: nanoseconds() < 1000)
    os.close(fd)
