"""The closing lines and the exit code of ``seamark run``, from the codes of a job that has ended. It does no I/O."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from seamark._base.secret_values import HIDDEN
from seamark._base.shell import seamark_command
from seamark._protocol import messages
from seamark._protocol.messages import JobStatus, Note
from seamarkd.cli.run.next_command import command_line, with_half_batch, with_options, without_parent
from seamarkd.exit_codes import ABORTED, FAILED, INTERRUPTED, SUCCEEDED, TERMINATED, UNREACHABLE

FROM_SCRATCH = "--from-scratch"
NO_KNOWN_STEP = "Seamark knows of no saved step; the script may have checkpoints of its own"
NO_KEPT_STATE = "no checkpoint of this job is kept"
MAY_PASS = (messages.BUCKET_UNREACHABLE, messages.HOSTS_MISSING)
"""The ends after which a scheduler should try the same command again."""
ENDS_AGAIN = (messages.REFUSED, messages.OTHER_EXPERIMENT, messages.STOPPED_AS_DIFFERENT)
"""The ends that the same command would meet again. The job's result suggests another one."""
EXIT_CODES = {"SUCCEEDED": SUCCEEDED, "FAILED": FAILED, "ABORTED": ABORTED, "CANCELLED": INTERRUPTED}


@dataclass(frozen=True)
class Command:
    """The command line that has submitted a job, whose last ``script_words`` are the script and its arguments."""

    argv: Sequence[str]
    script_words: int

    def has(self, flag: str) -> bool:
        """Whether Seamark has this flag. The script may have one of the same name."""
        return flag in self.argv[: self._script_at]

    def line_without_flags(self, flags: Sequence[str]) -> str:
        """Returns the line without these flags of Seamark; empty if it is too long."""
        own = [word for word in self.argv[: self._script_at] if word not in flags]
        return command_line([*own, *self.argv[self._script_at :]], self.script_words)

    def as_suggested(self, note: Note) -> str:
        """Returns the line with the options that ``note`` suggests; empty if there are none."""
        if not note.options:
            return ""
        argv = with_half_batch(self.argv, self.script_words) if note.code == messages.SMALLER_BATCH else self.argv
        return command_line(with_options(argv, self.script_words, note.options), self.script_words)

    @property
    def _script_at(self) -> int:
        return len(self.argv) - self.script_words


def suggestion(note: Note, command: Command | None) -> list[str]:
    """Returns the indented command lines that follow ``note``, if it suggests any."""
    line = command.as_suggested(note) if command else ""
    if not command or not line:
        return []
    if note.code == messages.OTHER_EXPERIMENT:
        return ["to continue as a new run:", f"  {line}", *_how_to_begin_anew(command)]
    return [f"  {line}"]


def _how_to_begin_anew(command: Command) -> list[str]:
    from_scratch = Note("", options=(FROM_SCRATCH,))
    again = command.as_suggested(from_scratch)
    argv = without_parent(command.argv, command.script_words)
    if not argv:
        return ["to begin anew:", f"  {again}"]
    # Without --resume-from, the command may be the parent's own.
    return [
        "to start from the parent's checkpoint again:",
        f"  {again}",
        "to begin anew, which deletes the parent's state if this was its command:",
        f"  {Command(argv, command.script_words).as_suggested(from_scratch)}",
    ]


def what_is_saved(status: JobStatus, *, terminated: bool = False, says_if_none_is_kept: bool = True) -> str:
    """Says which steps an ended job has saved and lost.

    Args:
        status: the job's last status.
        terminated: whether this command has received SIGTERM.
        says_if_none_is_kept: whether the user may look for a checkpoint of a job that has succeeded.
    """
    clauses = []
    for note in status.last_lines:
        match note.code:
            case messages.NO_KNOWN_STEP:
                may_train = status.step > 0 or status.tracked or terminated or len(status.last_lines) > 1
                if may_train and status.state != "SUCCEEDED" and not status.datasets:
                    clauses.append(NO_KNOWN_STEP)
            case messages.NO_KEPT_STATE if says_if_none_is_kept:
                clauses.append(NO_KEPT_STATE)
            case "" if not note.options:
                clauses.append(note.text)
    return "; ".join(clauses)


def advice_lines(status: JobStatus, command: Command | None) -> list[str]:
    """Returns the lines that say how an ended job goes on.

    Args:
        status: the job's last status.
        command: the one to run again; None if the job's standing cluster submits it again.
    """
    lines = []
    for note in status.last_lines:
        if note.code in (messages.RESUME, messages.RESUME_IF_LOADED):
            lines += _how_to_resume(status, note, command)
        elif note.text and (note.code or note.options):
            lines += [note.text, *suggestion(note, command)]
    return lines


def _how_to_resume(status: JobStatus, note: Note, command: Command | None) -> list[str]:
    # A job with shards has a hint of its own, which may have further options.
    if status.datasets or status.end_code in ENDS_AGAIN:
        return []
    left_out = [FROM_SCRATCH] if command and command.has(FROM_SCRATCH) else []
    advice = "to resume"
    if status.state == "FAILED" and status.end_code not in MAY_PASS:
        advice += " once the cause is fixed"
    if note.code == messages.RESUME_IF_LOADED:
        advice += ", if the script loads that state"
    line = command.line_without_flags(left_out) if command else seamark_command("resume", status.job)
    return [
        f"{advice}, run: {line}" if line and HIDDEN not in line else f"{advice}, run the job's command again",
        *(f"leave out {flag}, which would delete that state" for flag in left_out),
        *[each.text for each in status.coded_notes if each.code == messages.FOR_NEXT_JOB][:1],
    ]


def exit_code(status: JobStatus, *, terminated: bool, has_own_cluster: bool) -> int:
    """Returns the exit code for a job that has ended.

    Args:
        status: the job's last status.
        terminated: whether this command has received SIGTERM, which may have come after all ranks had completed.
        has_own_cluster: whether the job has one command on each of its hosts.
    """
    if status.end_code in MAY_PASS:
        return UNREACHABLE
    if has_own_cluster and status.state == "CANCELLED" and status.end_code != messages.INTERRUPTED_BY_USER:
        # The command of another host has got SIGTERM or a preemption notice.
        return TERMINATED
    return TERMINATED if terminated and status.state != "SUCCEEDED" else EXIT_CODES[status.state]
