"""Three replica groups of examples/train_replicas.py, which are killed in turns."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import psutil

import seamarkd.lighthouse
from support.checkout import ROOT
from support.standalone import wait_for

TRAINING = ROOT / "examples" / "train_replicas.py"


class Training:
    """Three replica groups of examples/train_replicas.py, a process each."""

    def __init__(self, home: Path, served: seamarkd.lighthouse.Served, *, on_gpus: bool) -> None:
        self.home = home
        self._on_gpus = on_gpus
        self._env = {name: value for name, value in os.environ.items() if not name.startswith(("SEAMARK", "MASTER"))}
        self._env["SEAMARK_LIGHTHOUSE_ADDRESS"] = served.address
        self.processes = {name: self._start(name) for name in "abc"}

    def _start(self, name: str) -> psutil.Popen:
        command = [sys.executable, str(TRAINING), "--replica-id", name, "--pause", "0.05"]
        command += ["--report", str(self.home / f"{name}.jsonl"), "--until", str(self.home / "last")]
        command += ["--gpu", str("abc".index(name))] if self._on_gpus else []
        with (self.home / f"{name}.out").open("a") as output:
            return psutil.Popen(command, env=self._env, stdout=output, stderr=subprocess.STDOUT)

    def reports(self, name: str, event: str) -> list[dict[str, Any]]:
        path = self.home / f"{name}.jsonl"
        lines = path.read_text().split("\n")[:-1] if path.exists() else []
        return [report for report in map(json.loads, lines) if report["event"] == event]

    def commits(self, name: str, participants: int, after: float) -> list[dict[str, Any]]:
        return [
            report
            for report in self.reports(name, "commit")
            if report["participants"] == participants and report["at"] > after
        ]

    def wait_commits(self, names: str, participants: int, after: float) -> None:
        wait_for(
            f"commits of {names} with {participants} participants",
            lambda: all(self.commits(name, participants, after) for name in names) or self._ended(names),
        )
        assert not self._ended(names), self.output()

    def _ended(self, names: str) -> bool:
        return any(self.processes[name].poll() is not None for name in names)

    def kill(self, name: str) -> float:
        process = self.processes[name]
        process.send_signal(signal.SIGKILL)
        at = time.monotonic()
        process.wait()
        return at

    def restart(self, name: str) -> None:
        self.processes[name] = self._start(name)

    def finish(self, further: int) -> None:
        last = max(report["step"] for name in "abc" for report in self.reports(name, "commit")) + further
        (self.home / "last.tmp").write_text(str(last))
        (self.home / "last.tmp").rename(self.home / "last")
        for process in self.processes.values():
            assert process.wait(60.0) == 0, self.output()

    def output(self) -> str:
        return "\n".join(f"--- {path.name}\n{path.read_text()[-2000:]}" for path in self.home.glob("*.out"))

    def close(self) -> None:
        for process in self.processes.values():
            if process.poll() is None:
                process.kill()
                process.wait()


def train_through_kills(home: Path, kills: int, *, on_gpus: bool = False) -> None:
    """Asserts that all replica groups have equal parameters in each step."""
    # Gloo reports a dead peer itself, so there a test that waited for this timeout would not end in time.
    with seamarkd.lighthouse.serve(heartbeat_timeout=3.0 if on_gpus else 600.0, failure_tick=0.1) as served:
        training = Training(home, served, on_gpus=on_gpus)
        try:
            training.wait_commits("abc", 3, 0.0)
            for number in range(kills):
                victim = "abc"[number % 3]
                others = "abc".replace(victim, "")
                killed_at = training.kill(victim)
                training.wait_commits(others, 2, killed_at)
                training.restart(victim)
                training.wait_commits("abc", 3, time.monotonic())
            training.finish(further=30)
        finally:
            training.close()
        digests: dict[int, set[str]] = {}
        for name in "abc":
            for report in training.reports(name, "quorum"):
                digests.setdefault(report["step"], set()).add(report["digest"])
        assert [step for step, found in digests.items() if len(found) > 1] == []
        assert len({report["digest"] for name in "abc" for report in training.reports(name, "done")}) == 1
