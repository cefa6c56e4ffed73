"""Decides whether a later job of a command may leave out a script whose training has finished.

It is left out only if running it again would add nothing: it would read the same, and its files are still there.
"""

from __future__ import annotations

import io
import os
from collections.abc import Iterator, Sequence

import msgspec

from seamark._auto.files.journal import NO_OUTPUT, outermost
from seamark._auto.record import finished
from seamark._auto.record.events import Event, Note, RunRecord, TrainingStarted, Wrote, only
from seamark._auto.record.fingerprint import ARGUMENTS, RunFingerprint, Sources, differing
from seamark._auto.record.input_files import checksum_of
from seamark._auto.record.names import DIRECTORY
from seamark._base.environment import RESUME_FROM, RESUME_STEP
from seamark._worker.host import launched
from seamark._worker.shell import logs

DONE = "script is done"
"""The name of the `Note` with a rank's `DoneScript`."""
ASKS_FOR_STEPS = {RESUME_FROM, RESUME_STEP}
MOST_FILES, SAMPLED_BLOCKS = 2_000, 4


class DoneScript(msgspec.Struct):
    """A script that has ended without an error. The format is stored in the run record.

    Attributes:
        command: the result of `command_key`.
        files: the size of each output, and a checksum of samples of it.
    """

    command: int
    files: dict[str, tuple[int, int]]


def command_key(argv: Sequence[str]) -> int:
    """Returns a checksum of a script's command line and number of ranks. Call it before the script changes them."""
    return launched.checksum_of([*argv, os.environ.get("WORLD_SIZE", "1")])


def note_done(record: RunRecord, command: int) -> None:
    """Records the outputs of a script that has ended. A script with too many of them is never left out."""
    written = [each for each in only(Wrote, record.read()) if each.rank == record.rank]
    paths = [record.absolute(each.path) for each in written if each.is_new or each.kind != "directory"]
    files: dict[str, tuple[int, int]] = {}
    try:
        for path in _files_in(paths):
            if len(files) == MOST_FILES:
                return
            size = os.path.getsize(path)
            files[record.portable(path)] = (size, checksum_of(path, size, SAMPLED_BLOCKS))
    except OSError:
        return
    record.add(Note(DONE, msgspec.to_builtins(DoneScript(command, files))), uploads=False)


def may_leave_out(run: str, events: list[Event], record: RunRecord, argv: Sequence[str]) -> bool:
    """Whether this process need not run its script, given the earlier ``events`` of the directory ``run``."""
    if not finished.has_ended(events):
        return False
    # Hosts could decide differently, because each has its own files.
    if not launched.is_below_launcher() or os.environ.get("NNODES") != "1" or os.environ.keys() & ASKS_FOR_STEPS:
        return False
    sets = launched.rank_sets()
    # The script may depend on a training that has just run again.
    if sets.token:
        return False
    # The failure that this job restarts from may have come at the script's very end.
    is_latest = sets.number + 2 not in sets.commands
    if is_latest and any(each.job == record.job for each in only(TrainingStarted, events)):
        return False
    return logs.can_repeat_output(run) and _is_done(events, record, command_key(argv))


def _is_done(events: list[Event], record: RunRecord, command: int) -> bool:
    trainings = only(TrainingStarted, events)
    began = max((each.at for each in trainings), default=0.0)
    notes = [note for note in only(Note, events) if note.name == DONE and note.at >= began]
    scripts = [msgspec.convert(note.value, DoneScript) for note in notes]
    fingerprints = [each.fingerprint for each in trainings if each.fingerprint]
    if not fingerprints or command not in (script.command for script in scripts):
        return False
    outputs = {name: sample for script in scripts for name, sample in script.files.items()}
    try:
        # Later trainings may have appended to a file.
        return _reads_the_same(fingerprints[-1], record) and all(
            _begins_with(record.absolute(name), size, checksum, SAMPLED_BLOCKS)
            for name, (size, checksum) in outputs.items()
        )
    except OSError:
        return False


def _reads_the_same(saved: RunFingerprint, record: RunRecord) -> bool:
    now = Sources(os.environ)
    for name in saved.sources.keys() - {ARGUMENTS}:
        # The name of an installed file is no path.
        if os.path.isfile(path := os.path.join(record.roots["."], record.absolute(name))):
            with io.FileIO(path) as file:
                now.add(name, file.readall())
    if differing(saved.sources, now.checksums) or differing(saved.variables, now.variables(like=saved)):
        return False
    inputs = {record.absolute(name): sample for name, sample in saved.inputs.items()}
    return all(
        os.path.getsize(path) == sample.size and _begins_with(path, sample.size, sample.checksum, sample.blocks)
        for path, sample in inputs.items()
    )


def _begins_with(path: str, size: int, checksum: int, blocks: int) -> bool:
    return os.path.getsize(path) >= size and checksum_of(path, size, blocks) == checksum


def _files_in(paths: list[str]) -> Iterator[str]:
    for path in outermost(paths):
        below = (os.path.join(folder, name) for folder, _, names in os.walk(path) for name in names)
        for each in below if os.path.isdir(path) else [path]:
            if os.path.isfile(each) and not NO_OUTPUT.search(each) and f"/{DIRECTORY}" not in each:
                yield each
