"""Which ranks live, asked of the kernel all the time: no rank may ever have two processes."""

from __future__ import annotations

import contextlib
import os
import signal
import threading
from pathlib import Path

from support.standalone import TRAINING, Run

PF_EXITING = 0x4
SIGKILL_PENDING = 1 << (signal.SIGKILL - 1)


class Census:
    """Which workers of a run live, looked at forty times a second; those that are being killed don't count."""

    def __init__(self, run: Run) -> None:
        self._words = {os.fsencode(TRAINING), os.fsencode(run.out)}
        self._launcher = run.process.pid
        self._over = threading.Event()
        self._thread = threading.Thread(target=self._look)
        self.found: set[frozenset[int]] = set()
        self.looks = 0

    def __enter__(self) -> Census:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._over.set()
        self._thread.join()

    def _look(self) -> None:
        while not self._over.wait(0.025):
            workers = [int(name) for name in os.listdir("/proc") if name.isdecimal() and self._is_worker(int(name))]
            # A spare process may replace a worker during the look. Those that live after it were workers at one moment.
            self.found.add(frozenset(filter(lives, workers)))
            self.looks += 1

    def _is_worker(self, pid: int) -> bool:
        with contextlib.suppress(OSError):
            words = Path(f"/proc/{pid}/cmdline").read_bytes().rstrip(b"\0 ").split(b"\0")
            return pid != self._launcher and self._words <= set(words) and b"seamarkd.cli" not in words
        return False


def lives(pid: int) -> bool:
    """Whether a process exists that no kernel has begun to end."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
        status = Path(f"/proc/{pid}/status").read_text().splitlines()
    except OSError:
        return False
    pending = [int(line.split()[1], 16) for line in status if line.startswith(("SigPnd:", "ShdPnd:"))]
    return fields[0] not in "ZX" and not int(fields[6]) & PF_EXITING and not any(p & SIGKILL_PENDING for p in pending)


def no_rank_twice(census: Census, slots: dict[int, int]) -> None:
    """Fails if a rank had two processes at once; ``slots`` has the rank of each process id."""
    assert len(most := max(census.found, key=len)) <= 4, f"workers {sorted(most)} at once, ranks {slots}"
    for pids in census.found:
        ranks = [slots[pid] for pid in pids if pid in slots]
        assert len(ranks) == len(set(ranks)), f"two processes of one rank at once: {sorted(pids)}, ranks {ranks}"
