"""Whether the ranks of a job run the same source files of the user. Pure rules over what the nodes report."""

from __future__ import annotations

from collections.abc import Mapping

from msgspec import Struct, field

from seamark._base.shortening import listed
from seamark._base.source_files import MOST_FILES
from seamark._protocol.messages import JobCode

OTHER_CODE = "so ranks may run different code"
MOST_FILE_NOTES = 10
"""Maximum number of notes about changed files, so that frequent edits don't crowd out other notes."""


class Sources(Struct):
    """The digests of the user's source files, as reported by the nodes."""

    first: dict[str, tuple[str, str]] = field(default_factory=dict)
    """By the file's name: the first digest, and the node that reported it."""
    named: set[str] = field(default_factory=set)
    """The files that a note has named."""
    notes: int = 0


def file_notes(sources: Sources, report: JobCode) -> list[str]:
    """Merges a report's digests into ``sources``. Returns notes about differing files that were not reported before."""
    if sources.notes >= MOST_FILE_NOTES:
        return []
    differing: dict[str, list[str]] = {report.node: list(report.changed)}
    for name, digest in report.sources.items():
        if name in sources.first or len(sources.first) < MOST_FILES:
            first, node = sources.first.setdefault(name, (digest, report.node))
            if digest != first:
                differing.setdefault(node, []).append(name)
    new = {node: sorted(set(names) - sources.named) for node, names in differing.items()}
    notes = _sentences(new, report.node)[: MOST_FILE_NOTES - sources.notes]
    sources.named.update(*new.values())
    sources.notes += len(notes)
    return notes


def _sentences(differing: Mapping[str, list[str]], here: str) -> list[str]:
    found = []
    for node, names in differing.items():
        if names and node == here:
            found.append(
                f"changed since the job began: {listed(names)}. A process has read the new version, {OTHER_CODE}: "
                "undo the change or start the job again"
            )
        elif names:
            found.append(
                f"not the same on the hosts {' and '.join(sorted((node, here)))}: {listed(names)}. The ranks use the "
                f"files of their own hosts, {OTHER_CODE}: give all hosts the same files, and start the job again"
            )
    return found
