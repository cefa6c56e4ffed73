"""What a dead worker left behind is gone before the next one in its slot runs."""

from __future__ import annotations

import os
import resource
import signal
from pathlib import Path

import pytest

from seamarkd.agent.actions.keeper_answers import ProcessInfo
from support.keepers import FORCE_EXEC, Session, keeper, play, running, until
from support.standalone import TORCH, standalone

pytestmark = pytest.mark.integration

HELPER = """
import os, signal, socket, sys
if "stubborn" in sys.argv:
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
listener = socket.create_server(("127.0.0.1", 0))
print("helper", os.getpid(), listener.getsockname()[1], flush=True)
signal.pause()
"""
# Starts a helper that has left it in every way there is: a session, an environment and descriptors of its own, and no
# parent; then ends as it is told.
PARENT = """
import os, signal, subprocess, sys, time
kind, end = sys.argv[1:3]
os.environ["OWN"] = "1"
if os.fork() == 0:
    options = {"env": {}, "start_new_session": True, "close_fds": True} if kind != "child" else {}
    subprocess.Popen([sys.executable, "helper.py", kind], **options)
    os._exit(0)
os.wait()
while not os.path.exists(end):
    time.sleep(0.005)
sys.exit(int(open(end).read() or 0))
"""
# Says whether the address that the helper had is free.
SUCCESSOR = """
import socket, sys
try:
    socket.create_server(("127.0.0.1", int(sys.argv[1]))).close()
    print("free", flush=True)
except OSError as error:
    print(error, flush=True)
"""


class Family:
    """A worker and its helper."""

    def __init__(self, session: Session, slot: str, *, env: dict[str, str] | None = None) -> None:
        self.session = session
        self.slot = slot
        self.env = env
        self.end = session.directory / f"end-{slot}"
        self.pid = self.helper = self.port = 0

    async def start(self, kind: str = "daemon") -> None:
        self.session.script(HELPER, "helper.py")
        script = self.session.script(PARENT, "parent.py")
        held = await self.session.start(self.slot, script, kind, str(self.end), env=self.env)
        (line,) = await self.session.printed(self.slot)
        self.pid, self.helper, self.port = held.process.pid, *map(int, line.split()[1:])

    async def exit(self, code: int) -> ProcessInfo:
        self.end.with_suffix(".new").write_text(str(code))
        self.end.with_suffix(".new").rename(self.end)
        return await self.session.next_exit()

    async def succeed(self, slot: str = "", session: Session | None = None) -> str:
        """What the next worker of the slot says of the address."""
        session = session or self.session
        slot = slot or self.slot
        script = session.script(SUCCESSOR, "successor.py")
        before = len(session.log(slot).read_text().splitlines()) if session.log(slot).exists() else 0
        await session.start(slot, script, str(self.port), incarnation="next", env=self.env, held=True)
        await session.client.release(slot, "next")
        return (await session.printed(slot, before + 1))[-1]


@pytest.mark.parametrize("kind", ["child", "daemon", "stubborn"])
@pytest.mark.parametrize("start", ["forked", "spare", "execed"])
def test_the_next_worker_meets_nothing_of_a_killed_one(directory: Path, kind: str, start: str) -> None:
    async def scenario() -> None:
        async with keeper(directory) as session:
            family = Family(session, "worker", env=FORCE_EXEC if start == "execed" else None)
            if start == "spare":
                await session.run("first", session.script("pass"))
                await session.spare()
            await family.start(kind)
            if start == "spare":
                await session.spare()
            os.kill(family.pid, signal.SIGKILL)
            assert await family.succeed() == "free"
            assert not running(family.helper)

    play(scenario())


def test_what_a_worker_left_that_ended_well_lives_until_its_slot_is_filled(directory: Path) -> None:
    async def scenario() -> None:
        async with keeper(directory) as session:
            family, other = Family(session, "done"), Family(session, "other")
            await family.start()
            await other.start()
            assert (await family.exit(0)).status == 0
            assert (await other.exit(3)).status == 3
            assert "Address already in use" in await family.succeed("another")
            assert running(family.helper), "it may upload something"
            assert not running(other.helper), "of one that failed nothing is left when others run"
            assert await family.succeed() == "free"

    play(scenario())


SHARING = """
import multiprocessing, signal
from multiprocessing import shared_memory

if __name__ == "__main__":
    memory = shared_memory.SharedMemory(create=True, size=4096)
    multiprocessing.get_context("spawn").Process(target=signal.pause).start()
    print(memory.name, flush=True)
    signal.pause()
"""


def test_what_tidies_up_after_a_dead_worker_has_the_time_for_it(directory: Path) -> None:
    """The resource tracker of multiprocessing removes shared memory; it would fill up restart by restart."""

    async def scenario() -> None:
        async with keeper(directory) as session:
            held = await session.start("worker", session.script(SHARING))
            (name,) = await session.printed("worker")
            assert Path("/dev/shm", name).exists()
            os.kill(held.process.pid, signal.SIGKILL)
            look = f"import os; print(os.path.exists('/dev/shm/{name}'))"
            await session.start("worker", session.script(look, "look.py"), incarnation="second")
            # In between is the tracker's warning.
            await until(lambda: session.log("worker").read_text().endswith(("True\n", "False\n")), "the next worker")
            assert session.log("worker").read_text().endswith("False\n")

    play(scenario())


def test_a_living_worker_keeps_what_it_started(directory: Path) -> None:
    async def scenario() -> None:
        async with keeper(directory) as session:
            family, other = Family(session, "dies"), Family(session, "lives")
            await family.start()
            await other.start()
            os.kill(family.pid, signal.SIGKILL)
            assert await family.succeed() == "free"
            assert running(other.helper)
            assert running(other.pid)

    play(scenario())


def test_the_next_keeper_ends_what_is_left_of_a_worker_without_one(directory: Path) -> None:
    """Its first keeper was killed."""

    async def scenario() -> None:
        first = Session(directory)
        await first.spawn()
        family, other = Family(first, "dies"), Family(first, "lives")
        await family.start()
        await other.start()
        os.kill(first.client.ready.pid, signal.SIGKILL)
        await until(lambda: not running(first.client.ready.pid), "the keeper to end")
        async with keeper(directory) as second:
            os.kill(family.pid, signal.SIGKILL)
            assert await family.succeed(session=second) == "free"
            assert running(other.helper)
            for pid in (other.pid, other.helper):
                os.kill(pid, signal.SIGKILL)
        first.client.close()
        first.release()

    play(scenario())


def test_what_cannot_be_marked_is_said(directory: Path) -> None:
    """Somebody has set a limit of file locks."""

    async def scenario() -> None:
        async with keeper(directory) as session:
            resource.prlimit(session.client.ready.pid, 10, (5, 5))
            exited, printed = await session.run("worker", session.script("print('runs')"))
            assert (exited.status, printed) == (0, "runs\n")
            assert "can't mark worker" in (directory / "keeper.log").read_text()

    play(scenario())


# A rank whose helper wants the port that it had in the rank's life before; rank 0 is killed once.
HELPED = """
import os, signal, subprocess, sys, time
from pathlib import Path

here = Path(__file__).parent
rank = int(os.environ["RANK"])
port = here / f"port-{rank}"
listen = (
    "import socket, sys, time; s = socket.create_server(('127.0.0.1', int(sys.argv[1])));"
    "print(s.getsockname()[1], flush=True); time.sleep(600)"
)
helper = subprocess.Popen(
    [sys.executable, "-c", listen, port.read_text() if port.exists() else "0"],
    stdout=subprocess.PIPE,
    text=True,
    start_new_session="apart" in sys.argv,
)
port.write_text(helper.stdout.readline())
with (here / f"helpers-{rank}").open("a") as file:
    print(helper.pid, file=file)


def die_once():
    if rank == 0 and not (here / "killed").exists():
        (here / "killed").touch()
        os.kill(os.getpid(), signal.SIGKILL)
"""
PLAIN = """
time.sleep(0.2)
die_once()
time.sleep(0.5)
helper.kill()
"""
WRAPPED = """
import torch
import torch.distributed as dist

import seamark


@seamark.Wrapper()
def train(call: seamark.CallWrapper) -> None:
    dist.init_process_group("gloo")
    for step in range(15):
        dist.all_reduce(torch.ones(1))
        call.ping()
        if step == 10:
            die_once()


train()
helper.kill()
"""


@pytest.mark.parametrize(
    ("rest", "options"),
    [
        (WRAPPED, (*TORCH, "--restart-policy", "replace")),
        (PLAIN, ("--restart-policy", "any-failed", "--preload", "none")),
        (PLAIN, ("--restart-policy", "min-healthy", "--preload", "none")),
        (PLAIN, ("--independent", "--preload", "none")),
    ],
    ids=["replace", "any-failed", "min-healthy", "independent"],
)
def test_the_helper_of_a_replaced_rank_gets_the_port_again(tmp_path: Path, rest: str, options: tuple[str, ...]) -> None:
    script = tmp_path / "script.py"
    script.write_text(HELPED + rest)
    arguments = ("apart",) if rest == WRAPPED else ()
    with standalone(tmp_path, "--nproc-per-node", "2", *options, script=script, arguments=arguments) as run:
        assert run.finish() == 0, f"{run.text()}\n{run.logs()}"
    assert len((tmp_path / "helpers-0").read_text().split()) == 2, "one for each life"
    assert "Address already in use" not in run.logs()
