"""Finds out of which kinds a path is, from the run's record and from the disk, and asks the policy about it."""

from __future__ import annotations

import functools
import os

from seamark._auto.files.journal import ancestors
from seamark._auto.files.outputs import Outputs
from seamark._auto.files.policy import Action, FileKind, Operation, action_for
from seamark._auto.phases import RunPhase

DESTRUCTIVE = (Operation.WRITE, Operation.SAVE, Operation.REMOVE, Operation.RENAME, Operation.REPLACE)


def decide(outputs: Outputs, operation: Operation, path: str) -> Action:
    """Returns what the script's ``operation`` on ``path`` does in the present phase."""
    position = outputs.position
    is_of_kind = functools.partial(_is_of_kind, outputs, path)
    action = action_for(position.phase, is_of_kind, operation)
    is_held_back = operation in DESTRUCTIVE and action in (Action.DIVERT, Action.SKIP)
    if is_held_back and position.phase is RunPhase.REPEATED_SETUP:
        # A launcher learns only from the record that its ranks have resumed, which ends its own replay.
        outputs.hidden.follow_others()
        return action_for(position.phase, is_of_kind, operation)
    return action


def _is_of_kind(outputs: Outputs, path: str, kind: FileKind) -> bool:
    journal = outputs.journal
    match kind:
        case FileKind.ANY:
            return True
        case FileKind.OWN:
            return outputs.is_own(path)
        case FileKind.NEW:
            return path not in journal.first and not os.path.lexists(path)
        case FileKind.GONE:
            return path in journal.first and not os.path.lexists(path)
        case FileKind.ROTATED_AWAY:
            return outputs.is_rotated_away(path)
        case FileKind.FUTURE:
            return outputs.hidden.has(path)
        case FileKind.MARKER:
            return path in outputs.hidden.markers
        case FileKind.LOG:
            return journal.is_log(path)
        case FileKind.CURVES:
            return bool(journal.trainings) and path in map(os.path.dirname, journal.marks["events"])
        case FileKind.FOLDER:
            return outputs.hidden.is_only_made_earlier(path) and os.path.isdir(path)
        case FileKind.EMPTY_FOLDER:
            return _is_of_kind(outputs, path, FileKind.FOLDER) and not os.listdir(path)
        case FileKind.SYMLINK:
            return path in journal.first and path not in outputs.hidden.made_again and os.path.islink(path)
        case FileKind.SETUP_SYMLINK:
            is_of_setup = path in journal.first and not journal.is_changed_after(path, 0)
            return is_of_setup and os.path.islink(path) and not outputs.is_link(path)
        case FileKind.SCRIPT_STATE:
            return outputs.script_resumes_itself
    is_earlier = bool(journal.trainings) and path not in outputs.written and os.path.lexists(path)
    return is_earlier and _is_earlier_of_kind(outputs, path, kind)


def _is_earlier_of_kind(outputs: Outputs, path: str, kind: FileKind) -> bool:
    journal = outputs.journal
    stage = outputs.position.stage
    match kind:
        case FileKind.BEFORE_SNAPSHOT:
            return os.path.getmtime(path) <= outputs.rerun.snapshot_at
        case FileKind.LATER_OUTPUT:
            return journal.is_changed_after(path, stage)
        case FileKind.STAGE_OUTPUT:
            return path in journal.first and journal.first[path].stage == stage
        case FileKind.RESULT:
            return journal.is_changed_after(path, stage - 1)
        case FileKind.CONFIGURATION_COPY:
            return bool(outputs.links) and path.endswith((".yaml", ".log")) and journal.is_note(path)
        case FileKind.UPDATED:
            return not outputs.script_resumes_itself and outputs.writers.updates.can_give_back(path)
        case FileKind.STATE_FOLDER:
            return any(os.path.realpath(path) in ancestors(state) for state in journal.state_directories)
        case FileKind.RECENT:
            return journal.is_recent(path) and not outputs.is_fresh(path)
    return kind is FileKind.EARLIER
