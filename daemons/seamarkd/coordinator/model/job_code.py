"""Whether the ranks of a job run the same code: Seamark's, and the user's. Pure rules over what the nodes report."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from seamark._base.source_files import MOST_FILES
from seamark.protocol.messages import JobCode
from seamark.shortening import listed

NEW_SEAMARK = "all ranks restart with new processes on the Seamark that is installed now"
MIXED = (
    "the hosts of this job have different releases of Seamark, whose ranks may not be able to train together: "
    "install the same one on all hosts"
)
OTHER_CODE = "so ranks may run different code"
MOST_FILE_NOTES = 10
"""A job whose files are edited often must not use up the room for notes."""

Sources = dict[str, tuple[str, str]]
"""By the name of a user's file: the first digest that was reported, and by which node."""


def may_join(digest: str, accepted: Collection[str], *, first_start: bool) -> bool:
    """Whether ranks with this Seamark may join the job. Hosts that begin a job together may have different ones."""
    return first_start or digest in accepted


def other_seamark(report: JobCode) -> str:
    """Why a job restarts whose node may not join."""
    if report.running:
        return f"Seamark was upgraded on node {report.node}, and this job has no copy of its own there: {NEW_SEAMARK}"
    return f"node {report.node} has another Seamark than this job began with: {NEW_SEAMARK}"


def without_copy(report: JobCode) -> str:
    """The note about a node on which the job has no copy of Seamark."""
    return (
        f"Seamark could not be copied for this job on node {report.node} ({report.not_copied}): after an upgrade "
        "there, the next fault restarts all ranks, and changes of the script may go unnoticed"
    )


def file_notes(sources: Sources, report: JobCode, notes: Collection[str]) -> list[str]:
    """Takes the digests of a report into ``sources``. Returns notes about files that the job's ``notes`` don't name."""
    told = [note for note in notes if OTHER_CODE in note]
    differing: dict[str, list[str]] = {report.node: list(report.changed)}
    for name, digest in report.sources.items():
        if name in sources or len(sources) < MOST_FILES:
            first, node = sources.setdefault(name, (digest, report.node))
            if digest != first:
                differing.setdefault(node, []).append(name)
    named = {name for note in told for name in _files_of(note)}
    new = {node: sorted(set(names) - named) for node, names in differing.items()}
    return _sentences(new, report.node)[: max(0, MOST_FILE_NOTES - len(told))]


def _sentences(differing: Mapping[str, list[str]], here: str) -> list[str]:
    found = []
    for node, names in differing.items():
        if names and node == here:
            found.append(
                f"changed since the job began: {listed(names)}. New processes use the changed code, {OTHER_CODE}: "
                "undo the change or start the job again, and edit a copy while a job runs"
            )
        elif names:
            found.append(
                f"not the same on the hosts {' and '.join(sorted((node, here)))}: {listed(names)}. The ranks use the "
                f"files of their own hosts, {OTHER_CODE}: give all hosts the same files, and start the job again"
            )
    return found


def _files_of(note: str) -> list[str]:
    return note.partition(": ")[2].partition(". ")[0].split(", ")
