"""Which steps of a job are on the disk, and where its saves fail, by what the ranks report (``_worker/notices.py``)."""

from __future__ import annotations

from collections.abc import Mapping

from msgspec import Struct

from seamark._base.shortening import listed, shortened, without_full_stop
from seamark.protocol.messages import SaveReport
from seamarkd.coordinator.model.notes import LONGEST_NOTE

DIRECTORIES_KEPT = 32
DIRECTORIES_NAMED = 4
INCOMPLETE_KEPT = 8
"""Steps of which only some parts are reported. A part that has failed never comes."""
OUTAGES_NOTED = 5
"""A disk that is nearly full may fail at every other save, and must not use up the room for notes."""
RECOVERED = "saves work again"


class Disk(Struct, frozen=True):
    """The newest complete step in a directory (-1: none), and the failure of a save, until a later one is complete."""

    step: int = -1
    failure: str = ""


Disks = dict[str, Disk]
"""By directory, the one with the latest change last. A script's own checkpoints have the empty name."""
Incomplete = dict[tuple[str, int, str], set[int]]
"""By directory, step and attempt: the parts that are written."""


def take_report(disks: Disks, incomplete: Incomplete, report: SaveReport) -> bool:
    """Takes a rank's report. Returns whether ``disks`` has changed."""
    before = disks.get(report.directory)
    known = before or Disk()
    if report.error:
        failure = f"step {report.step} is not saved: {without_full_stop(report.error)}"
        now = Disk(known.step, shortened(failure, LONGEST_NOTE))
    elif report.found:
        now = Disk(report.step, known.failure)
    elif _completes(incomplete, report):
        now = Disk(report.step)
    else:
        return False
    disks.pop(report.directory, None)
    disks[report.directory] = now
    if len(disks) > DIRECTORIES_KEPT:
        del disks[min(disks, key=lambda name: bool(disks[name].failure))]
    return now != before


def _completes(incomplete: Incomplete, report: SaveReport) -> bool:
    key = report.directory, report.step, report.attempt
    parts = incomplete.pop(key, set())
    parts.add(report.part)
    if len(parts) >= report.parts:
        return True
    incomplete[key] = parts
    if len(incomplete) > INCOMPLETE_KEPT:
        del incomplete[next(iter(incomplete))]
    return False


def unsaved(disks: Mapping[str, Disk]) -> str:
    """The latest failure that no save has followed; empty if there is none."""
    return next((disk.failure for disk in reversed([*disks.values()]) if disk.failure), "")


def outage_note(notes: list[str], before: str, report: SaveReport, now: str) -> str:
    """A note if saves have begun to fail, or work again; ``before`` and ``now`` are results of `unsaved`."""
    if bool(before) == bool(now) or sum(note.startswith(RECOVERED) for note in notes) >= OUTAGES_NOTED:
        return ""
    return now or f"{RECOVERED}: step {report.step} is in {report.directory}"


def newest_saved(disks: Mapping[str, Disk], checkpoint: int) -> str:
    """A sentence on what is on the disk. ``checkpoint`` is the newest step that a script has called saved, or 0."""
    named = [f"step {disk.step} in {name}" for name, disk in disks.items() if name and disk.step >= 0]
    if named:
        return f"the newest state on the disk is {listed(reversed(named), DIRECTORIES_NAMED)}"
    # `checkpoint` also counts states in a host's memory, but their ranks have sent reports.
    step = max(disk.step for disk in disks.values()) if disks else checkpoint or -1
    if step >= 0:
        return f"the newest state on the disk is step {step}"
    return "no step is on the disk" if disks else "no step is on the disk, unless the script has saved one by itself"
