"""Jobs of programs/train_unevenly.py on a suite, and what ``seamark status`` says about their pace."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from support.checkout import PROGRAMS
from support.standalone import wait_for
from support.suite import Suite

ENDLESS = 10**9


class UnevenJob:
    def __init__(self, made: Suite, home: Path, arguments: tuple[str, ...], options: tuple[str, ...]) -> None:
        self._suite, self._home, self.name = made, home, arguments[0]
        script = PROGRAMS / "train_unevenly.py"
        self.run = made.run(home, *options, name=self.name, script=script, arguments=(str(home), *arguments))

    def nodes(self, rank: int) -> list[str]:
        """The node of each step that the rank has made."""
        self.run.check_alive()
        path = self._home / f"steps_{rank}"
        return [line.split()[1] for line in path.read_text().split("\n")[:-1]] if path.exists() else []

    def wait_steps(self, count: int) -> None:
        wait_for(f"{count} steps", lambda: len(self.nodes(0)) >= count, 150.0)

    def slow_down(self, rank: int, factor: float, steps: int = ENDLESS) -> str:
        """Makes the rank's node slower, and returns it. After so many steps, the job stands still."""
        node = wait_for(f"a step of rank {rank}", lambda: self.nodes(rank))[-1]
        (self._home / "new").write_text(f"{node} {factor} {steps}")
        (self._home / "new").rename(self._home / "slow")
        return node

    def slowness(self) -> dict[str, Any]:
        self.run.check_alive()
        return self._suite.status()["coordinator"]["details"].get(self.name, {}).get("slowness") or {}

    def end(self) -> None:
        (self._home / "slow").unlink(missing_ok=True)
        (self._home / "end").touch()
        assert self.run.finish() == 0, self.run.text()


@contextmanager
def uneven_job(made: Suite, home: Path, arguments: str, *options: str) -> Iterator[UnevenJob]:
    job = UnevenJob(made, home, tuple(arguments.split()), options)
    try:
        yield job
        job.end()
    finally:
        job.run.close()
