"""By default a job hangs when none of its ranks makes progress: healthy ranks raise no alarm, and hangs are found."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest

from support.proofs import size
from support.standalone import DEADLINE, TORCH, standalone

pytestmark = [pytest.mark.inprocess, pytest.mark.waits]

COMMON = """
import ctypes, json, os, re, signal, subprocess, sys, threading, time
import seamark
import torch, torch.distributed as dist

libc = ctypes.CDLL(None, use_errno=True)
LONG, OPTIONS = json.loads(sys.argv[1])

def store():
    return dist.distributed_c10d._get_default_store()

def busy(seconds):
    until = time.monotonic() + seconds
    while time.monotonic() < until:
        torch.ones(100).sum()
        time.sleep(0.01)

class NativeLock:
    "A mutex of C: whoever waits for it can't be interrupted, and lets other threads run Python."
    def __init__(self):
        self.memory = ctypes.create_string_buffer(64)
    def take(self):
        libc.pthread_mutex_lock(self.memory)
    def give(self):
        libc.pthread_mutex_unlock(self.memory)
"""

HEALTHY = (
    COMMON
    + """
def evaluates(call):
    busy(LONG)

def computes_in_python(call):
    until, total = time.monotonic() + LONG, 0
    while time.monotonic() < until:
        total += sum(number * number for number in range(1000))

def saves(call):
    until = time.monotonic() + LONG
    with open(f"{__file__}.checkpoint", "wb") as file:
        while time.monotonic() < until:
            file.seek(0)
            file.write(bytes(1 << 20))
            os.fsync(file.fileno())

def compiles(call):
    torch.compile(torch.nn.Linear(8, 8))(torch.ones(2, 8))

def compiles_in_a_process(call):
    subprocess.run([sys.executable, "-c", f"import time; t = time.time() + {LONG}\\nwhile time.time() < t: pass"])

def waits_for_a_thread_in_native_code(call):
    lock, taken = NativeLock(), threading.Event()
    def work():
        lock.take()
        taken.set()
        busy(LONG)
        lock.give()
    threading.Thread(target=work).start()
    taken.wait()
    lock.take()

def saves_in_a_section(call):
    with seamark.section("save", timeout=LONG + 60):
        time.sleep(LONG)

def is_held_by_a_debugger(call):
    libc.prctl(0x59616D61, ctypes.c_ulong(-1 % 2**64), 0, 0, 0)  # PR_SET_PTRACER: any process
    debugger = '''
import ctypes, os, sys, time
attach, detach, rank = 16, 17, int(sys.argv[1])
libc = ctypes.CDLL(None, use_errno=True)
if libc.ptrace(attach, rank, None, None):
    sys.exit(os.strerror(ctypes.get_errno()))
os.waitpid(rank, 0x40000000)
time.sleep(float(sys.argv[2]))
libc.ptrace(detach, rank, None, None)
'''
    began = time.monotonic()
    subprocess.run([sys.executable, "-c", debugger, str(os.getpid()), str(LONG)], check=True)
    assert time.monotonic() - began >= LONG

WORK = [evaluates, saves, compiles_in_a_process, waits_for_a_thread_in_native_code, saves_in_a_section,
        is_held_by_a_debugger]
if not OPTIONS:
    WORK.append(compiles)

@seamark.Wrapper(**OPTIONS)
def train(call: seamark.CallWrapper):
    dist.init_process_group("gloo")
    if call.state.rank == 0:
        computes_in_python(call)  # the first batch
    for number, work in enumerate(WORK):
        for step in range(3):
            dist.all_reduce(torch.ones(1))
            call.ping()
        if call.state.rank == number % 2:
            work(call)
        dist.barrier()

train()
"""
)

HANGS = (
    COMMON
    + """
def sleeps(call):
    time.sleep(3600)

def deadlocks(call):
    first, second, both = threading.Lock(), threading.Lock(), threading.Barrier(2)
    def take(one, other):
        with one:
            both.wait()
            with other:
                pass
    threading.Thread(target=take, args=(second, first), daemon=True).start()
    take(first, second)

def loops(call):
    while True:
        pass

def computes(call):
    busy(3600)

def receives(call):
    dist.recv(torch.ones(1), 1 - call.state.rank)

def stops(call):
    store().wait([f"at barrier {call.state.restarts}"])
    os.kill(os.getpid(), signal.SIGSTOP)
    time.sleep(3600)

def holds_the_interpreters_lock(call):
    re.match(r"(a+)+$", "a" * 64 + "b")

import seamark.inprocess.initialize

HANGS = [receives, stops]
if OPTIONS:
    HANGS += [sleeps, deadlocks, holds_the_interpreters_lock, loops, computes]

# It gets no further between its hangs, so only a limit of its own keeps the job from being given up.
@seamark.Wrapper(initialize=seamark.inprocess.initialize.RetryController(max_iterations=20), **OPTIONS)
def train(call: seamark.CallWrapper):
    dist.init_process_group("gloo")
    dist.all_reduce(torch.ones(1))
    number = call.state.restarts
    # Each hang comes at another step, because a step that hangs twice gets more time.
    for _ in range(number + 1):
        call.ping()
    print("AT", time.monotonic(), flush=True)
    if number < len(HANGS) and (call.state.rank == number % 2 or HANGS[number] is sleeps):
        HANGS[number](call)
    store().set(f"at barrier {number}", "")
    dist.barrier()

train()
"""
)

INTERRUPTED = (
    COMMON
    + """
def waits_for_a_thread(works):
    lock, taken = NativeLock(), threading.Event()
    def work():
        lock.take()
        taken.set()
        # Until the main thread waits for the mutex, which glibc notes with a 2, an interrupt would still reach it.
        while ctypes.c_int.from_buffer(lock.memory).value != 2:
            time.sleep(0.01)
        store().set(f"waits {works}", "")
        if works:
            busy(LONG)
            lock.give()
    threading.Thread(target=work).start()
    taken.wait()
    lock.take()

@seamark.Wrapper()
def train(call: seamark.CallWrapper):
    print("PID", call.state.rank, os.getpid(), flush=True)
    dist.init_process_group("gloo")
    dist.barrier()
    if call.state.restarts < 2:
        if call.state.rank == 0:
            store().wait([f"waits {call.state.restarts == 0}"])
            raise ValueError("all restart")
        waits_for_a_thread(works=call.state.restarts == 0)
    dist.barrier()

train()
"""
)


TWO = (*TORCH, "--nproc-per-node", "2")
QUICK = {"idle_timeout": 2.0, "hard_timeout": 3.0, "step_timeout": 4.0, "termination_grace_time": 0.2}


def with_places(failure: dict) -> str:
    """The cause of a hang, and where the ranks were."""
    places = [line for place in failure["places"] for line in (place["text"], *place["callers"])]
    return "\n".join([failure["cause"]["text"], *places])


FOUND = "waited for: it has not joined barrier (number 2 of process group 0), and is at "
CAUSES = [
    ("in a collective", "in receives"),
    # Its process is replaced at once. The other rank may lose the connection, and so leave the barrier, before it says
    # where it is.
    ("stopped by a signal", "rank 1 is waited for: it ", " is stopped by a signal", "2 steps done"),
    ("ranks 0, 1 wait at ", "ranks 0, 1 are at ", "in sleeps"),
    ("rank 1 waits at ", FOUND, "in deadlocks"),
    ("it can't be interrupted", FOUND, "in holds_the_interpreters_lock"),
    ("rank 1 computes at ", FOUND, "in loops"),
    ("rank 0 computes at ", FOUND, "in computes"),
]


@pytest.mark.proof
def test_a_healthy_job_raises_no_alarm(tmp_path: Path) -> None:
    """Its ranks evaluate, save and the like, each for longer than the timeouts. The long form has the default ones."""
    seconds, options = size((2.75, {"idle_timeout": 2.0, "hard_timeout": 3.0}), (75.0, {}))
    path = tmp_path / "script.py"
    path.write_text(HEALTHY)
    arguments = (json.dumps([seconds, options]),)
    with standalone(tmp_path, *TWO, script=path, arguments=arguments) as run:
        assert run.finish(DEADLINE + 10 * seconds) == 0, run.text() + run.logs()
        assert run.incidents() == []


@pytest.mark.proof
def test_hangs_are_found_within_90_seconds_and_explained(tmp_path: Path) -> None:
    """The long form has the default timeouts, and only the hangs that leave no doubt."""
    options, expected = size((QUICK, CAUSES), ({}, CAUSES[:2]))
    path = tmp_path / "script.py"
    path.write_text(HANGS)
    arguments = (json.dumps([0.0, options]),)
    with standalone(tmp_path, *TWO, "--max-restarts", "20", script=path, arguments=arguments) as run:
        assert run.finish(DEADLINE + 100 * len(expected)) == 0, run.text() + run.logs()
        incidents = run.incidents()
    logs = "".join(path.read_text() for path in tmp_path.glob("state/seamark/*/job/logs/rank_*.log"))
    causes = [with_places(one["failures"][0]) for one in incidents]
    assert len(causes) == len(expected), causes
    for texts, cause in zip(expected, causes, strict=True):
        assert all(text in cause for text in texts), cause
        assert texts[-1] in logs, "the whole stack is in the rank's log"
    entered = sorted(map(float, re.findall(r"^AT (\S+)", logs, re.MULTILINE)))[1::2]
    published = [min(failure["published_at"] for failure in one["failures"]) for one in incidents]
    delays = [event - began for began, event in zip(entered, published, strict=False)]
    print("seconds from each hang until its event:", ", ".join(f"{seconds:.1f}" for seconds in delays))
    assert max(delays) < 90


@pytest.mark.long
def test_a_rank_that_can_not_be_interrupted_is_replaced_only_if_none_of_its_threads_works(tmp_path: Path) -> None:
    path = tmp_path / "script.py"
    path.write_text(INTERRUPTED)
    with standalone(tmp_path, *TWO, script=path, arguments=("[2.75, {}]",)) as run:
        assert run.finish() == 0, run.text() + run.logs()
        pids = re.findall(r"PID 1 (\d+)", run.logs())
    assert len(pids) == 3
    assert pids[0] == pids[1] != pids[2]
