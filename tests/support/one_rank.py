"""A process group of one rank in the process of the test."""

from __future__ import annotations

import itertools
import os
import queue
import signal
import sys
from collections.abc import Iterator
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from seamark._base.environment import MEMORY_FD
from seamark._base.system_calls import memfd_create
from seamark._torch.torch_threads import wait_for_torch_threads
from seamark._worker.host.host_memory import MEMFD_NAME, HostMemory
from seamark.inprocess.call_wrapper import CallWrapper


@pytest.fixture
def mesh() -> Iterator[Any]:
    """A device mesh, and the default process group that it needs. Each shard is the whole tensor."""
    import torch.distributed as dist
    from torch.distributed.device_mesh import init_device_mesh

    before = dict(os.environ)
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        yield init_device_mesh("cpu", (1,), mesh_dim_names=("shard",))
    finally:
        destroy_group()
        os.environ.clear()
        os.environ.update(before)


class Call:
    """Stands for the call of a wrapped function."""

    _number = 0
    is_given_up = False
    _trainings = (-1, 0)
    next_place = CallWrapper.next_place
    restarts = 0
    atomic = saving = nullcontext
    fence = SimpleNamespace(atomic=nullcontext)

    def __init__(self) -> None:
        self.iteration = 0
        self.kept_live = None
        self.stamp = self.committed = self.saved = self.begin_training = self.show_snapshots = lambda _: None

    def restarted(self) -> Call:
        """The same call, as the function gets it after a fault."""
        self.iteration += 1
        return self

    def replace_process(self) -> None:
        """Forgets all that a new process, or a new run of the script, would not know."""
        from seamark._checkpoint_files import job_lock
        from seamark._engine import trainings
        from seamark._worker.connection import notices

        self.kept_live = None
        job_lock.unlock_all()
        trainings._process = trainings._Registry()
        notices.tell_user.cache_clear()


class Diary:
    """What a test notes in a tracked loop. A list would come back after a fault, as the script's variables do."""

    def __init__(self) -> None:
        self.append = (entries := queue.SimpleQueue()).put
        # Only its methods are kept, because the terminal would name the queue itself.
        take, self.count = entries.get, entries.qsize
        self.read = lambda: [take() for _ in range(self.count())]


class Unsaved:
    """Stands for a test's list or set in a callback. No snapshot finds it there, so it stays as it is at a fault."""

    def __init__(self, items: Any) -> None:
        self._method = items.__getattribute__

    def __getattr__(self, name: str) -> Any:
        return self._method(name)

    def __contains__(self, item: object) -> bool:
        return bool(self._method("__contains__")(item))


def new_process() -> None:
    """Forgets what a process knows of its trainings."""
    from seamark._checkpoint_files import job_lock
    from seamark._engine import trainings
    from seamark._state import known_losses
    from seamark._state.loaders import process_loaders
    from seamark._storage.disk.disk_storage import _postponed, wait_for_writes
    from seamark._worker.calls import call, running_calls
    from seamark._worker.connection import notices

    running_calls._process.whole = None
    call._calls = itertools.count()
    job_lock.unlock_all()
    trainings._process = trainings._Registry()
    notices.tell_user.cache_clear()
    _postponed.clear()
    process_loaders._known.clear()
    process_loaders._unclaimed.clear()
    known_losses.forget_losses()
    known_losses.forget_obstacles()
    wait_for_writes()


def end_job() -> bool:
    """Makes the last save, and returns whether it had no error. The next run has an empty memory."""
    from seamark._storage.last_save import save_all
    from seamark._worker.host.host_memory import host_memory

    new_process()
    saved = save_all(host_memory(), ranks_have_ended=True)
    os.dup2(empty := memfd_create(MEMFD_NAME), int(os.environ[MEMORY_FD]))
    os.close(empty)
    return saved


@pytest.fixture(autouse=True)
def _no_training_is_left() -> Iterator[None]:
    """A process numbers its trainings, so those of one test would change the numbers in the next."""
    yield
    trainings = sys.modules.get("seamark._engine.trainings")
    if trainings and trainings.has_trainings():
        new_process()


@pytest.fixture(autouse=True)
def _no_sigterm_is_left() -> Iterator[None]:
    """A training keeps its handler of SIGTERM, and remembers the signal, until the process ends."""
    before = signal.getsignal(signal.SIGTERM)
    yield
    if preemption := sys.modules.get("seamark._worker.stops.preemption"):
        preemption._sigterm_received, preemption._save = False, None
        preemption._remove_handler()
        preemption._entered.clear()
        preemption.attach(None, nullcontext)
    signal.signal(signal.SIGTERM, before)


@pytest.fixture(autouse=True)
def _no_memory_is_left() -> Iterator[None]:
    """A worker keeps its job's memory. Once a test has closed that, the descriptor's number belongs to another file."""
    yield
    if user_stops := sys.modules.get("seamark._worker.user_stops"):
        user_stops._memory = None


@pytest.fixture(autouse=True)
def _no_fall_ends_pytest() -> Iterator[None]:
    """A resume that turns out to differ while its loop is closed ends the process."""
    codes: list[int] = []

    def exit_later(code: int) -> None:
        codes.append(code)
        raise SystemExit(code)

    with pytest.MonkeyPatch.context() as patches:
        if ending := sys.modules.get("seamark._engine.fall_back.ending"):
            patches.setattr(ending, "_exit", exit_later)
        yield
    assert not codes, "a resume has differed: set SEAMARK_ACCEPT_DIFFERENCE=1 if the test wants that"


@pytest.fixture
def memory(monkeypatch: pytest.MonkeyPatch) -> Iterator[HostMemory]:
    """The job's memory on this host, as a keeper gives it to a worker."""
    fd = memfd_create(MEMFD_NAME)
    monkeypatch.setenv(MEMORY_FD, str(fd))
    yield HostMemory(fd)
    os.close(fd)


@pytest.fixture
def call(tmp_path: Path) -> Iterator[Any]:
    """A process group of one rank, and the call of a wrapped function."""
    import torch.distributed as dist

    dist.init_process_group("gloo", init_method=f"file://{tmp_path}/group", rank=0, world_size=1)
    made = Call()
    yield made
    made.replace_process()
    destroy_group()


def destroy_group() -> None:
    import torch.distributed as dist

    # In torch 2.6, a group's destructor holds the interpreter's lock while it waits for threads that need it.
    wait_for_torch_threads()
    dist.destroy_process_group()
