"""Decides whether a later job of a command may leave out a script whose training has finished.

It is left out only if running it again would add nothing: it would read the same, and its files are still there.
"""

from __future__ import annotations

import contextlib
import glob
import io
import os
import subprocess
import sys
from collections.abc import Iterator, Sequence

import msgspec

from seamark._auto.files.journal import NO_OUTPUT, outermost
from seamark._auto.record import finished
from seamark._auto.record.events import DamagedRecord, Event, Note, RunRecord, TrainingStarted, Wrote, only, read_events
from seamark._auto.record.fingerprint import ARGUMENTS, RunFingerprint, Sources, differing
from seamark._auto.record.input_files import checksum_of
from seamark._auto.record.names import DIRECTORY
from seamark._base.environment import LOOPS_DIRECTORY, RESUME_FROM, RESUME_STEP, for_helper
from seamark._base.files import below
from seamark._worker.host import launched
from seamark._worker.shell import logs

DONE = "script is done"
"""The name of the `Note` with a process's `DoneScript`."""
ASKS_FOR_STEPS = {RESUME_FROM, RESUME_STEP}
MOST_FILES, SAMPLED_BLOCKS = 2_000, 4
VOTE = """
import sys
from seamark._torch.job_store import all_hosts_agree
sys.exit(not all_hosts_agree(sys.argv[1], int(sys.argv[2]), int(sys.argv[3])))
"""


class DoneScript(msgspec.Struct):
    """A script that has ended without an error. The format is stored in the run record.

    Attributes:
        command: the result of `command_key`.
        files: the size of each output, and a checksum of samples of it.
        host: the ``NODE_RANK`` of the host that has these files.
    """

    command: int
    files: dict[str, tuple[int, int]]
    host: str = "0"


def command_key(argv: Sequence[str]) -> int:
    """Returns a checksum of a script's command line and number of ranks. Call it before the script changes them."""
    return launched.checksum_of([*argv, os.environ.get("WORLD_SIZE", "1")])


def note_done(record: RunRecord, command: int, *, has_spawned: bool) -> None:
    """Records the outputs of a script that has ended. A script with too many of them is never left out.

    Args:
        has_spawned: whether this process is no rank, but has started those of its host.
    """
    written = [each for each in only(Wrote, record.read()) if has_spawned or each.rank == record.rank]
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
    record.add(Note(DONE, msgspec.to_builtins(DoneScript(command, files, logs.own_host()))), uploads=False)


def may_leave_out(run: str, events: list[Event], record: RunRecord, argv: Sequence[str]) -> bool:
    """Whether this process need not run its script, given the earlier ``events`` of the directory ``run``."""
    if not finished.has_ended(events) or not launched.is_below_launcher() or os.environ.keys() & ASKS_FOR_STEPS:
        return False
    # Its parent has decided to run.
    if "--multiprocessing-fork" in sys.orig_argv:
        return False
    sets = launched.rank_sets()
    # The script may depend on a training that has just run again.
    if sets.token:
        return False
    # The failure that this job restarts from may have come at the script's very end.
    is_latest = sets.number + 2 not in sets.commands
    may_have_failed = is_latest and any(each.job == record.job for each in only(TrainingStarted, events))
    is_done = not may_have_failed and logs.can_repeat_output(run) and _is_done(events, record, command_key(argv))
    return _agree(f"seamark/done/{record.restarts}/{sets.number}", is_done=is_done)


def overwritten_files(run: str, events: list[Event], record: RunRecord) -> set[str]:
    """Returns the files of a finished script in the directory ``run`` that other trainings of its command replaced."""
    changed = set(filter(os.path.isfile, _changed_files(_done_scripts(events), record)))
    if not changed:
        return set()
    of_others: set[str] = set()
    for other in glob.glob(f"{glob.escape(os.environ[LOOPS_DIRECTORY])}*"):
        with contextlib.suppress(DamagedRecord):
            if other != run and not finished.is_finished(other):
                of_others.update(record.absolute(each.path) for each in only(Wrote, read_events(other)))
    return changed & of_others


def _agree(key: str, *, is_done: bool) -> bool:
    """Returns whether the script is done on all hosts, each of which has its own files."""
    hosts = int(os.environ.get("NNODES", "1"))
    if hosts == 1:
        return is_done
    voters = max(hosts, int(os.environ.get("WORLD_SIZE", "1")))
    # The vote needs torch, which this process must not import before its script.
    command = [sys.executable, "-P", "-c", VOTE, key, str(int(is_done)), str(voters)]
    environ = for_helper(os.environ)
    return not subprocess.run(command, env=environ, stdin=subprocess.DEVNULL, capture_output=True).returncode


def _done_scripts(events: list[Event]) -> list[DoneScript]:
    """Returns what the processes of this host have recorded since the run's last training began."""
    began = max((each.at for each in only(TrainingStarted, events)), default=0.0)
    notes = (note for note in only(Note, events) if note.name == DONE and note.at >= began)
    scripts = (msgspec.convert(note.value, DoneScript) for note in notes)
    return [script for script in scripts if script.host == logs.own_host()]


def _is_done(events: list[Event], record: RunRecord, command: int) -> bool:
    scripts = _done_scripts(events)
    fingerprints = [each.fingerprint for each in only(TrainingStarted, events) if each.fingerprint]
    if not fingerprints or command not in (script.command for script in scripts):
        return False
    try:
        return _reads_the_same(fingerprints[-1], record) and not any(_changed_files(scripts, record))
    except OSError:
        return False


def _changed_files(scripts: list[DoneScript], record: RunRecord) -> Iterator[str]:
    """Yields the outputs that are missing or have another content. Later trainings may have appended to the others."""
    outputs = {record.absolute(name): sample for script in scripts for name, sample in script.files.items()}
    for path, (size, checksum) in outputs.items():
        with contextlib.suppress(OSError):
            if _begins_with(path, size, checksum, SAMPLED_BLOCKS):
                continue
        yield path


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
        for each in below(path) if os.path.isdir(path) else [path]:
            if os.path.isfile(each) and not NO_OUTPUT.search(each) and f"/{DIRECTORY}" not in each:
                yield each
