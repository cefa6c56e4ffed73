"""A training that has one fault after the other, each drawn by chance; every rank says what it was.

    train_faults.py DIRECTORY FAULTS SEED

Before some of them a rank is slow and healthy: it evaluates, saves, or waits for a thread that works.
"""

from __future__ import annotations

import ctypes
import json
import os
import random
import re
import signal
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path

import torch
import torch.distributed as dist

import seamark
from seamark.inprocess.initialize import RetryController

SLOW = 3.0
libc = ctypes.CDLL(None)


class NativeLock:
    """A mutex of C: who waits for it can't be interrupted, and lets other threads run Python."""

    def __init__(self) -> None:
        self._memory = ctypes.create_string_buffer(64)

    def take(self) -> None:
        libc.pthread_mutex_lock(self._memory)

    def give(self) -> None:
        libc.pthread_mutex_unlock(self._memory)


def compute(seconds: float) -> None:
    until = time.monotonic() + seconds
    while time.monotonic() < until:
        torch.ones(100).sum()
        time.sleep(0.01)


def wait_for_thread() -> None:
    lock, taken = NativeLock(), threading.Event()

    def work() -> None:
        lock.take()
        taken.set()
        compute(SLOW)
        lock.give()

    threading.Thread(target=work).start()
    taken.wait()
    lock.take()


def save() -> None:
    until = time.monotonic() + SLOW
    with open(Path(sys.argv[1]) / "checkpoint", "wb") as file:
        while time.monotonic() < until:
            file.seek(0)
            file.write(bytes(1 << 20))
            os.fsync(file.fileno())


def save_in_section() -> None:
    with seamark.section("save", timeout=60.0):
        time.sleep(SLOW)


def later(action: Callable[[], object]) -> None:
    """At a moment of the next steps."""
    timer = threading.Timer(random.uniform(0.0, 0.05), action)
    timer.daemon = True
    timer.start()


def signals(signum: int) -> Callable[[], None]:
    return lambda: later(lambda: os.kill(os.getpid(), signum))


def leave() -> None:
    later(lambda: os._exit(3))


def fail() -> None:
    raise ValueError("drawn by chance")


def sleep() -> None:
    time.sleep(3600)


def deadlock() -> None:
    first, second, both = threading.Lock(), threading.Lock(), threading.Barrier(2)

    def take(first: threading.Lock, other: threading.Lock) -> None:
        with first:
            both.wait()
            with other:
                pass

    threading.Thread(target=take, args=(second, first), daemon=True).start()
    take(first, second)


def loop() -> None:
    while True:
        pass


def keep_the_interpreters_lock() -> None:
    re.match(r"(a+)+$", "a" * 64 + "b")


def wait_in_native_code() -> None:
    lock = NativeLock()
    lock.take()
    lock.take()


ENDS = {
    "killed": signals(signal.SIGKILL),
    "terminated": signals(signal.SIGTERM),
    "segmentation fault": signals(signal.SIGSEGV),
    "aborted": signals(signal.SIGABRT),
    "left": leave,
}
"""The process is gone."""
ENDED = {
    "stopped": signals(signal.SIGSTOP),
    "keeps the lock": keep_the_interpreters_lock,
    "waits in native code": wait_in_native_code,
}
"""Seamark has to end it."""
STAYS = {"fails": fail, "sleeps": sleep, "deadlock": deadlock, "loops": loop}
"""The process lives on."""
HANGS = {"stopped", "keeps the lock", "waits in native code", "sleeps", "deadlock", "loops"}
SLOW_AND_WELL = [lambda: compute(SLOW), save, save_in_section, wait_for_thread]


# This function gets no further between its faults. Without a limit of its own, the job would be given up.
@seamark.Wrapper(
    initialize=RetryController(max_iterations=10**9),
    idle_timeout=2.0,
    hard_timeout=3.0,
    step_timeout=8.0,
    termination_grace_time=0.2,
)
def train(call: seamark.CallWrapper, out: Path, faults: int, seed: str) -> None:
    number, rank = call.state.restarts, call.state.rank
    chance = random.Random(f"{seed}/{number}")
    kind = chance.choice(sorted(ENDS | ENDED | STAYS))
    victims = chance.sample(range(call.state.world_size), 2 if chance.random() < 0.1 else 1)
    slow = chance.choice(SLOW_AND_WELL) if chance.random() < 0.1 else None
    begins = chance.randrange(5)
    slowed = slow is not None
    said = {"restarts": number, "iteration": call.iteration, "pid": os.getpid(), "kind": kind, "victims": victims}
    with open(out / f"rank_{rank}.jsonl", "a") as file:
        file.write(json.dumps(said | {"slowed": slowed}) + "\n")
    dist.init_process_group("gloo")
    step = 0
    while number < faults:
        dist.all_reduce(torch.ones(1000))
        call.ping()
        if step == begins:
            if slow is not None and rank == (victims[0] + 1) % call.state.world_size:
                slow()
            dist.barrier()
            if rank in victims:
                (ENDS | ENDED | STAYS)[kind]()
        step += 1


if __name__ == "__main__":
    train(out=Path(sys.argv[1]), faults=int(sys.argv[2]), seed=sys.argv[3])
