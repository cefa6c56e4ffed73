"""Follows a job of ``programs/train_without_replicas.py`` through its starts."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from support.checkout import PROGRAMS
from support.standalone import Run, wait_for

SCRIPT = PROGRAMS / "train_without_replicas.py"
PRELOAD = ("--preload", "numpy,torch,torch._dynamo,torch.distributed.fsdp,seamark._tracking.tracked")
PATIENCE = 240.0


@dataclass
class Start:
    """The processes of one start of all ranks.

    Attributes:
        reports: by rank, the report with which its process has begun.
    """

    run: Run
    reports: list[dict[str, Any]]

    @property
    def pids(self) -> list[int]:
        return [report["pid"] for report in self.reports]

    @property
    def first_step(self) -> int:
        (step,) = {report["steps"] for report in self.reports}
        return int(step)

    @property
    def opened(self) -> list[str]:
        """The checkpoints that a rank has opened before its first step."""
        return [path for report in self.reports for path in report["opened"]]

    def finished(self) -> int:
        """The number of steps that all ranks have finished."""
        latest = (self.run.latest(rank, "finished", pid=pid) for rank, pid in enumerate(self.pids))
        return min(report["steps"] if report else self.first_step for report in latest)

    def wait_steps(self, count: int) -> None:
        def has_made_them() -> bool:
            self.run.check_alive()
            return self.finished() >= self.first_step + count

        wait_for(f"{count} steps", has_made_them, PATIENCE)

    def has_state_of(self, earlier: Run) -> bool:
        """Whether each rank begins with the whole weights and optimizer state that this run had at that step."""
        saved = {report["state"] for report in earlier.reports(0) if _is_end_of(report, self.first_step)}
        return {report["state"] for report in self.reports} == saved


def next_start(run: Run, after: Start | None = None) -> Start:
    """Waits until new processes have begun their loops."""

    def begun() -> list[Any] | None:
        has_ended, first = run.process.poll() is not None, run.latest(0, "begins")
        if first:
            # Only a rank's last report counts, because a second run in the directory counts its generations anew.
            reports = [run.latest(rank, "begins") for rank in range(first["ranks"])]
            if all(
                report and report["generation"] == first["generation"] and not (after and report["pid"] in after.pids)
                for report in reports
            ):
                return reports
        assert not has_ended, run.text() + run.logs()
        return None

    return Start(run, wait_for("a start of all ranks", begun, PATIENCE))


def _is_end_of(report: dict[str, Any], steps: int) -> bool:
    return (report["event"], report["steps"]) == ("finished", steps)
