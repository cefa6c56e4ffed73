"""Decides what each file operation of the script does: ``(phase, kind of file, operation) -> action``. It is pure.

A file can be of several kinds. The first row that fits counts, and an operation without a row passes.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum, auto
from typing import NamedTuple

from seamark._auto.phases import (
    AFTER_ANY_LOOP,
    IN_LOOP,
    NO_REPLAY,
    REPEATED_CODE,
    REPEATED_LOOP,
    REPLAY,
    RunPhase,
)


class Operation(Enum):
    """What the script does with a path."""

    LOOK = auto()
    """Asks whether it exists, with ``stat`` or by creating it exclusively."""
    LIST = auto()
    """Lists the directory that has it."""
    READ = auto()
    LOAD = auto()
    """Reads it with ``torch.load`` or safetensors."""
    CREATE = auto()
    """Is about to create a text file or a directory."""
    EXTEND = auto()
    """Opens what may be a log with "a"."""
    REOPEN = auto()
    """Opens what may be a log with "w" or "x"."""
    WRITE = auto()
    """Overwrites it, or renames a new file to it."""
    SAVE = auto()
    """Overwrites it with a checkpoint, or renames a new checkpoint or directory to it."""
    TRUNCATE = auto()
    """Empties it with ``os.open``."""
    LOG_POINT = auto()
    """Adds a point to the TensorBoard curves in this directory."""
    MAKE_FOLDER = auto()
    MAKE_LINK = auto()
    REMOVE = auto()
    RENAME = auto()
    REPLACE = auto()
    """Renames it to an existing output of the run."""


class FileKind(Enum):
    """What the run knows of a path. An *earlier* path exists, and this process has not written it."""

    ANY = auto()
    OWN = auto()
    """The run has written it."""
    NEW = auto()
    """It does not exist, and no earlier attempt has written it."""
    GONE = auto()
    """It does not exist, but an earlier attempt has written it."""
    ROTATED_AWAY = auto()
    """It does not exist, and the steps of an earlier attempt have removed paths of its series."""
    FUTURE = auto()
    """An output that the first attempt had not created yet at this point of the script."""
    MARKER = auto()
    """A future output by which the script may remember that it has already failed."""
    LOG = auto()
    """A file that a resume truncates to the restored step."""
    CURVES = auto()
    """A directory with the TensorBoard files of an earlier attempt."""
    FOLDER = auto()
    """A directory that only an earlier attempt has created so far."""
    EMPTY_FOLDER = auto()
    SYMLINK = auto()
    """A symlink that only an earlier attempt has created so far."""
    SETUP_SYMLINK = auto()
    """A symlink that the setup code has made, and that no later stage has changed."""
    EARLIER = auto()
    SCRIPT_STATE = auto()
    """Any path of a script that resumes from its own checkpoint, because Seamark has no newer state."""
    BEFORE_SNAPSHOT = auto()
    """An earlier file that has not changed since the restored snapshot."""
    LATER_OUTPUT = auto()
    """An earlier path that a later stage of the script has changed."""
    STAGE_OUTPUT = auto()
    """An earlier path that was first written in this stage."""
    RESULT = auto()
    """An earlier path that this stage or a later one has changed."""
    CONFIGURATION_COPY = auto()
    """An earlier copy of the configuration, if the new one would name a temporary symlink."""
    UPDATED = auto()
    """An earlier file that training changes in place, such as a database."""
    STATE_FOLDER = auto()
    """An earlier directory that holds Seamark's state."""
    RECENT = auto()
    """An earlier path that has changed since the run began, perhaps by compiled code or by another job."""


class Action(Enum):
    """What the hook does."""

    PASS = auto()
    """Calls the original function."""
    HIDE = auto()
    """Behaves as if the path did not exist."""
    READ_FIRST = auto()
    """Reads the version that this code read the first time, if the file was replaced since."""
    LINK = auto()
    """Makes the path a symlink to the output that the first attempt created under another name, if there is one."""
    APPEND = auto()
    """Keeps the file's content, and appends until the resume truncates it."""
    DIVERT = auto()
    """Keeps the file, and discards what is written."""
    SET_ASIDE = auto()
    """Moves the file aside, so that the resume can give it back."""
    SKIP = auto()
    """Does nothing, and reports success."""


class PolicyRow(NamedTuple):
    """In these phases, these operations on a file of this kind get this action."""

    phases: tuple[RunPhase, ...]
    kind: FileKind
    operations: tuple[Operation, ...]
    action: Action


_STEPPING = (RunPhase.TRAINING, RunPhase.REPEATED_STEPS)
_HIDING = (*REPEATED_CODE, *_STEPPING)
_SAME_WEIGHTS = (*REPEATED_CODE, RunPhase.SEEKING, RunPhase.REPEATED_STEPS)
_AFTER_SETUP = (*IN_LOOP, *AFTER_ANY_LOOP)
_OVERWRITE = (Operation.WRITE, Operation.SAVE, Operation.TRUNCATE)
_TAKE_AWAY = (Operation.REMOVE, Operation.RENAME, Operation.REPLACE)

ROWS = (
    # The script sees what it saw the first time. It looks for a marker by name, so only listings omit that.
    PolicyRow(_STEPPING, FileKind.MARKER, (Operation.LOOK,), Action.PASS),
    PolicyRow(_HIDING, FileKind.FUTURE, (Operation.LOOK, Operation.LIST), Action.HIDE),
    PolicyRow(REPEATED_CODE, FileKind.FUTURE, (Operation.READ,), Action.HIDE),
    PolicyRow((RunPhase.REPEATED_AFTER_LOOP,), FileKind.FUTURE, (Operation.LOAD,), Action.PASS),
    PolicyRow(AFTER_ANY_LOOP, FileKind.OWN, (Operation.READ, Operation.LOAD), Action.READ_FIRST),
    # An output is created once. In a repeated step, an empty directory may be the script's sign that it has been here.
    PolicyRow(REPEATED_CODE, FileKind.NEW, (Operation.CREATE,), Action.LINK),
    PolicyRow(NO_REPLAY, FileKind.EMPTY_FOLDER, (Operation.MAKE_FOLDER,), Action.PASS),
    PolicyRow(tuple(RunPhase), FileKind.FOLDER, (Operation.MAKE_FOLDER,), Action.SKIP),
    PolicyRow(REPLAY, FileKind.SYMLINK, (Operation.MAKE_LINK,), Action.SKIP),
    # Logs keep their lines.
    PolicyRow(REPLAY, FileKind.ANY, (Operation.EXTEND,), Action.APPEND),
    PolicyRow(REPLAY, FileKind.LOG, (Operation.REOPEN,), Action.APPEND),
    PolicyRow(REPLAY, FileKind.CURVES, (Operation.LOG_POINT,), Action.SKIP),
    # The repeated steps may read these files, and must not get the content of a later epoch.
    PolicyRow((RunPhase.REPEATED_TOP,), FileKind.EARLIER, (Operation.SAVE,), Action.DIVERT),
    PolicyRow((RunPhase.REPEATED_TOP,), FileKind.BEFORE_SNAPSHOT, _OVERWRITE, Action.DIVERT),
    # Outputs are not overwritten. The first setup may write its own files again, to pass on an address.
    PolicyRow(REPEATED_CODE, FileKind.ANY, (Operation.TRUNCATE,), Action.PASS),
    PolicyRow(_SAME_WEIGHTS, FileKind.SCRIPT_STATE, _OVERWRITE, Action.PASS),
    PolicyRow(_SAME_WEIGHTS, FileKind.LATER_OUTPUT, _OVERWRITE, Action.DIVERT),
    PolicyRow(_SAME_WEIGHTS, FileKind.CONFIGURATION_COPY, _OVERWRITE, Action.DIVERT),
    PolicyRow((RunPhase.REPEATED_AFTER_LOOP,), FileKind.RESULT, (Operation.WRITE, Operation.SAVE), Action.DIVERT),
    # Outputs are not removed, unless the setup replaces its symlink or a loop rotates its own, as when they first ran.
    PolicyRow((RunPhase.REPEATED_SETUP,), FileKind.SETUP_SYMLINK, (Operation.REMOVE,), Action.PASS),
    PolicyRow(REPEATED_CODE, FileKind.UPDATED, (Operation.REMOVE,), Action.SET_ASIDE),
    PolicyRow(REPLAY, FileKind.LATER_OUTPUT, _TAKE_AWAY, Action.SKIP),
    PolicyRow(REPLAY, FileKind.STATE_FOLDER, _TAKE_AWAY, Action.SKIP),
    PolicyRow((RunPhase.REPEATED_STEPS,), FileKind.STAGE_OUTPUT, _TAKE_AWAY, Action.PASS),
    PolicyRow(REPLAY, FileKind.RECENT, _TAKE_AWAY, Action.SKIP),
    # Removing or renaming a file a second time must not fail.
    PolicyRow(IN_LOOP, FileKind.ROTATED_AWAY, (Operation.REMOVE,), Action.SKIP),
    PolicyRow((*REPEATED_LOOP, RunPhase.REPEATED_AFTER_LOOP), FileKind.GONE, (Operation.REMOVE,), Action.SKIP),
    PolicyRow(_AFTER_SETUP, FileKind.GONE, (Operation.REPLACE,), Action.SKIP),
)
_ROWS_FOR = {
    (phase, operation): [row for row in ROWS if phase in row.phases and operation in row.operations]
    for phase in RunPhase
    for operation in Operation
}


def action_for(phase: RunPhase, is_of_kind: Callable[[FileKind], bool], operation: Operation) -> Action:
    """Returns what an operation does. Classifying a file may need the disk, so only kinds with a row are asked for."""
    for row in _ROWS_FOR[phase, operation]:
        if is_of_kind(row.kind):
            return row.action
    return Action.PASS
