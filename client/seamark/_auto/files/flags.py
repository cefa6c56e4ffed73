"""The flags that decided about files before the policy did. They run beside it, and assert that both agree."""

from __future__ import annotations

import os
from typing import Any

from seamark._auto.files.journal import ancestors
from seamark._auto.files.policy import Action, Operation
from seamark._auto.phases import IN_LOOP, REPLAY, RERUN, RunPhase
from seamark._auto.record import names


class Disagreement(BaseException):
    """Raised if the policy and the flags differ."""


def _expect(what: object, old: object, new: object) -> None:
    if log := os.environ.get("FLAGS_LOG"):
        with open(log, "a") as file:
            file.write(f"{'same' if old == new else 'DIFFERENT'} {what} {new}\n")
    if old != new:
        raise Disagreement(f"{what}: the flags say {old}, and the table {new}")


class Flags:
    """The state and the conditions of release 0.6.0."""

    def __init__(self, outputs: Any, *, is_replaying: bool, hides: bool) -> None:
        self.outputs = outputs
        self.stage = 0
        self.is_replaying = is_replaying
        self.hides = hides
        self.repeats_steps = self.later_weights = False
        self.snapshot_at = 0.0

    def enter(self, stage: int) -> None:
        self.stage = stage
        self.repeats_steps = self.later_weights = False

    def end_replay(self) -> None:
        self.is_replaying = self.later_weights = False

    def check_phase(self) -> None:
        phase = self.outputs.position.phase
        old = (self.stage, self.stage % 2 == 1, self.is_replaying, self.later_weights)
        new = (self.outputs.position.stage, phase in IN_LOOP, phase in REPLAY, phase in RERUN)
        _expect(phase.name, old, new)
        _expect(phase.name, self.repeats_steps and self.is_replaying, phase is RunPhase.REPEATED_STEPS)

    def check(self, operation: Operation, path: str, action: Action) -> None:
        self.check_phase()
        _expect(f"{self.outputs.position.phase.name} {operation.name}", self._action(operation, path), action)

    def _action(self, operation: Operation, path: str) -> Action:
        outputs = self.outputs
        journal = outputs.journal
        is_training = self.stage % 2 == 1
        is_hidden = path in outputs.hidden.paths and path not in outputs.hidden.markers
        first = journal.first.get(path)
        is_again = first is not None and first.is_new and path not in outputs.hidden.made_again
        reads_first = self.stage > 0 and not is_training and outputs.is_own(path) and not is_hidden
        name = operation.name
        is_done = name == "REPLACE" and self.stage > 0 and first is not None and not os.path.lexists(path)
        choices = {
            Action.HIDE: name in ("LOOK", "READ") and is_hidden,
            Action.READ_FIRST: name in ("READ", "LOAD") and reads_first,
            Action.LINK: name == "CREATE"
            and not (not self.is_replaying or is_training or first or os.path.lexists(path)),
            Action.APPEND: self.is_replaying and (name == "EXTEND" or (name == "REOPEN" and journal.is_log(path))),
            Action.DIVERT: (name in ("WRITE", "SAVE") or (name == "TRUNCATE" and is_training))
            and self._is_protected(path, is_checkpoint=name == "SAVE"),
            Action.SET_ASIDE: name == "REMOVE"
            and not is_training
            and self._is_earlier(path)
            and self.hides
            and outputs.writers.updates.can_give_back(path),
            Action.SKIP: is_done
            or (name in ("REMOVE", "RENAME", "REPLACE") and self._must_stay(path))
            or (name == "REMOVE" and self._is_removed_again(path))
            or (name == "MAKE_LINK" and is_again and self.is_replaying and os.path.islink(path))
            or (name == "MAKE_FOLDER" and is_again and os.path.isdir(path) and (self.is_replaying or os.listdir(path)))
            or (
                name == "LOG_POINT"
                and self.is_replaying
                and journal.trainings
                and path in map(os.path.dirname, journal.marks["events"])
            ),
        }
        return next((action for action, applies in choices.items() if applies), Action.PASS)

    def _is_earlier(self, path: str) -> bool:
        outputs = self.outputs
        has_training = bool(outputs.journal.trainings)
        return self.is_replaying and has_training and path not in outputs.written and os.path.lexists(path)

    def _is_protected(self, path: str, *, is_checkpoint: bool) -> bool:
        journal = self.outputs.journal
        if not self._is_earlier(path):
            return False
        if self.later_weights:
            return is_checkpoint or os.path.getmtime(path) <= self.snapshot_at
        names_link = bool(self.outputs.links) and path.endswith((".yaml", ".log")) and journal.is_note(path)
        since = self.stage - 1 if self.stage > 0 and self.stage % 2 == 0 else self.stage
        return self.hides and bool(journal.is_changed_after(path, since) or names_link)

    def _must_stay(self, path: str) -> bool:
        journal = self.outputs.journal
        if not self._is_earlier(path):
            return False
        holds_state = any(path in ancestors(at) for at in journal.state_directories)
        first = journal.first.get(path)
        is_rotated = self.repeats_steps and first is not None and first.stage == self.stage
        is_unknown = journal.is_recent(path) and not self.outputs.is_fresh(path) and not is_rotated
        return bool(journal.is_changed_after(path, self.stage) or holds_state or is_unknown)

    def _is_removed_again(self, path: str) -> bool:
        outputs = self.outputs
        pattern = names.pattern_of(outputs._record.portable(path))
        is_again = self.stage % 2 == 1 and pattern in outputs._removals and path not in outputs._removed
        is_gone = self.is_replaying and self.stage > 0 and path in outputs.journal.first
        return not os.path.lexists(path) and (is_again or is_gone)
