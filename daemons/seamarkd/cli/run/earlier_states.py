"""Reads a job's checkpoint directory before its script starts.

The ranks look there only when the script reaches its loop. A job that ends before that would know of no checkpoint.
"""

from __future__ import annotations

import contextlib
import difflib
import os
import sys
import threading
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from seamark._auto.record import directory, names
from seamark._auto.record.events import RunRecord
from seamark._auto.record.parent import find_parent
from seamark._base import urls
from seamark._base.environment import AUTO_RESUME, CHECKPOINT_DIR, FROM_SCRATCH, PARENT_STEP, RESUME_FROM
from seamark._base.exceptions import RestartAbort
from seamark._base.job_settings import TRAINER_DIR
from seamark._base.secret_values import has_digest, shown_arguments, stored_arguments
from seamark._base.shell import shell_word
from seamark._base.shortening import listed, shortened
from seamark._base.shown_paths import shown_path
from seamark._checkpoint_files.files import names_in
from seamark._objects import bucket, credentials
from seamark._objects.locations import any_store, store_at
from seamark._protocol.messages import FollowJob, FoundStates, JobSpec, SaveReport
from seamarkd.cli import job_history
from seamarkd.cli.run import earlier_runs
from seamarkd.cli.run.kept_files import environment_with
from seamarkd.cli.run.launchers import PROGRAM
from seamarkd.cli.run.next_command import command_line, with_options
from seamarkd.errors import StateError
from seamarkd.remote.client import DaemonClient
from seamarkd.runtime.echo import echo

LOCAL_WAIT = 1.0
"""The longest time in seconds for which the start waits for a file system. It never waits for a bucket."""
MOST_STATES = 8
LONGEST_DIFFERENCE = 200


class StoppedRun(NamedTuple):
    """An unfinished run of the job's script that has another identity.

    Attributes:
        arguments: its ``JobSpec.argv`` behind the script; None if they are not known, or are not all that differs.
            A long value that this job does not have too is only a digest.
        others: the directories of further such runs.
        is_in_output: whether its state is in a trainer's output directory, which this job may use too.
    """

    directory: str
    step: int
    arguments: list[str] | None
    others: list[str]
    is_in_output: bool = False


class Findings(NamedTuple):
    """What a checkpoint directory has. ``states`` is the newest step by directory, or None if that is not known."""

    states: dict[str, int] | None = None
    stopped: StoppedRun | None = None


class EarlierStates:
    """Reads the checkpoint directory on a thread, because it may hang, and passes on what it has.

    Args:
        is_launcher: whether the job runs in this command. Otherwise its nodes may have other disks than this host.
        verbose: also print the commands that continue a stopped run.
    """

    def __init__(self, spec: JobSpec, *, is_launcher: bool, verbose: bool = False) -> None:
        self._verbose = verbose
        self._spec = spec
        self._is_launcher = is_launcher
        self._findings = Findings()
        self.has_named_run = False
        """Whether a stopped run has been named."""
        self._is_sent = False

    def start(self, *, waits: bool = False) -> None:
        """Begins to read. If the answer comes at once, it names a stopped run before the job starts.

        With ``waits``, which is for a command that returns after the submission, the answer may take some seconds.
        """
        location = _location_of(self._spec)
        if not location and AUTO_RESUME not in self._spec.env:
            return
        places = [location, self._spec.env.get(RESUME_FROM, "")]
        buckets = [urls.absolute(place) for place in places if urls.is_url(place)]
        # The script's keys may be among the variables of --env.
        with contextlib.suppress(OSError), environment_with(credentials.variables_in(self._spec.env)):
            for url in buckets:
                bucket.prepare_access(url)
        thread = threading.Thread(target=self._read, name="seamark-earlier-states", daemon=True)
        thread.start()
        patience = 0.0 if buckets else LOCAL_WAIT
        thread.join(job_history.PATIENCE if waits else patience)
        self._print()

    def pass_on(self, coordinator: DaemonClient) -> None:
        """Tells the user and the coordinator what has been read, once. Call it whenever the job's status is shown."""
        self._print()
        states = self._findings.states
        if states is None or self._is_sent:
            return
        self._is_sent = True
        saves = [SaveReport(_sendable(place), step, found=True) for place, step in states.items()]
        found = FoundStates(saves[-MOST_STATES:], is_resumed=AUTO_RESUME in self._spec.env)
        coordinator.send(lambda number: FollowJob(number, self._spec.name, found))

    def _read(self) -> None:
        self._findings = read_directory(self._spec, has_same_disks=self._is_launcher)

    def _print(self) -> None:
        if (stopped := self._findings.stopped) and not self.has_named_run:
            self.has_named_run = True
            lines = [*lines_about(stopped, sys.argv, self._spec.argv)]
            # In a sweep, that run is a sibling which this job must not continue.
            for line in lines if self._verbose else lines[:1]:
                echo(line, err=True)


def read_directory(spec: JobSpec, *, has_same_disks: bool) -> Findings:
    """Returns what earlier jobs have left for a job. ``has_same_disks``: whether its rank 0 runs on this host."""
    location = _location_of(spec)
    try:
        findings = _of_run(spec, location) if AUTO_RESUME in spec.env else Findings(_of_script(location))
    except (OSError, ValueError, RestartAbort):
        # The ranks meet the same problem, and explain it.
        return Findings()
    if not findings.states and not has_same_disks and not urls.is_url(location):
        return findings._replace(states=None)
    return findings


def lines_about(stopped: StoppedRun, command: Sequence[str], argv: Sequence[str]) -> Iterator[str]:
    """Yields a note that names a stopped run, and then the details: the commands that continue it.

    ``command`` is the command line, and ``argv`` that of the `JobSpec`.
    """
    arguments = argv[1:]
    script_words = len(argv) - (argv[0] == PROGRAM)
    place = shown_path(stopped.directory)
    how = "with other arguments or as another task"
    original = ""
    if stopped.arguments is not None:
        how = f"with other arguments ({_difference(stopped.arguments, arguments)})"
        without_arguments = with_options(command, script_words, [])[: -len(arguments) or None]
        words = [*without_arguments, *stopped.arguments]
        original = command_line(words, script_words - len(arguments) + len(stopped.arguments))
    unless = ", unless its trainer has the same output directory" if stopped.is_in_output else ""
    yield (
        f"note: this job begins a new run{unless}. The same script has an unfinished run at step {stopped.step} in "
        f"{place}, {how}"
    )
    if original:
        yield f"  to continue it as it was: {original}"
    from_it = command_line(with_options(command, script_words, ["--resume-from", place]), script_words)
    yield f"  to continue it with this job's arguments: {from_it or f'add --resume-from {shell_word(place)}'}"
    if stopped.others:
        yield f"  older unfinished runs: {listed(map(shown_path, stopped.others))}"


def _difference(before: Sequence[str], now: Sequence[str]) -> str:
    shown_before = shown_arguments(before)
    shown_now = shown_arguments(now)
    changes = []
    for kind, start, end, new_start, new_end in difflib.SequenceMatcher(None, before, now).get_opcodes():
        if kind == "equal":
            continue
        # A value says little without its option.
        is_value = kind == "replace" and start > 0 and before[start - 1].startswith("-")
        context = int(is_value and not before[start].startswith("--"))
        old = " ".join(shown_before[start - context : end])
        new = " ".join(shown_now[new_start - context : new_end])
        changes.append(f"{old} before, {new} now" if old and new else f"{new} is new" if new else f"{old} is gone")
    return shortened("; ".join(changes), LONGEST_DIFFERENCE)


def _location_of(spec: JobSpec) -> str:
    return spec.checkpoint_dir or spec.env.get(CHECKPOINT_DIR, "")


def _of_script(location: str) -> dict[str, int] | None:
    """Returns the state in a directory that the script itself gives to ``track``, or to the like."""
    place = urls.absolute(location)
    folders = any_store(place, job_history.PATIENCE).listing().folders
    if (step := earlier_runs.newest_step(place)) is not None:
        return {place: step}
    # Only the script knows which of these folders is its own.
    return None if any(not name.startswith(names.DIRECTORY) for name in folders) else {}


def _of_run(spec: JobSpec, location: str) -> Findings:
    """Returns what a job with ``--auto-resume`` would resume, or else a stopped run that it leaves behind."""
    parent = urls.real(location or spec.cwd)
    roots = {"$CHECKPOINTS": parent, ".": spec.cwd}
    identity = names.identity_of(spec.argv, spec.env)
    name = f"{parent}/{identity}"
    # Unlike the later requests, this one gives up soon, and announces no outage.
    store = store_at(parent, job_history.PATIENCE)
    folders = store.listing().folders if store else names_in(Path(parent))
    runs = earlier_runs.runs_called(name, spec.env)
    if any(map(directory.is_in_use, runs)):
        return Findings()
    if runs and (states := earlier_runs.states_of(runs[0], roots)):
        # The ranks may or may not have deleted them when the job ends.
        return Findings(None if FROM_SCRATCH in spec.env else states)
    if RESUME_FROM in spec.env:
        step = int(spec.env[PARENT_STEP]) if PARENT_STEP in spec.env else None
        loop = find_parent(spec.env[RESUME_FROM], step, identity, RunRecord(roots))[0].loops[-1]
        return Findings({loop.directory: loop.step})
    programs = {os.path.basename(word) for word in (spec.argv if spec.argv[0] == PROGRAM else spec.argv[:1])}
    others = dict(earlier_runs.other_runs(name, programs, roots))
    # A trainer resumes the state in its output directory even with other arguments.
    shared = [run for run, found in others.items() if not all(names.is_below(place, run) for place in found)]
    stopped = sorted(others, key=directory.saved_at, reverse=True)
    # The later trainings of a command have directories of their own.
    has_later_sets = any(folder.startswith(f"{identity}-") for folder in folders)
    is_undecided = shared or has_later_sets or TRAINER_DIR.name in spec.env or _has_tracked_steps(location)
    findings = Findings(None if is_undecided else {})
    if not stopped:
        return findings
    run, *older = stopped
    step = [*others[run].values()][-1]
    return findings._replace(stopped=StoppedRun(run, step, _arguments_of(run, spec), older, run in shared))


def _has_tracked_steps(location: str) -> bool:
    return bool(location) and earlier_runs.newest_step(urls.absolute(location)) is not None


def _arguments_of(run: str, spec: JobSpec) -> list[str] | None:
    """Returns the arguments with which this job's command would have the identity of ``run``, if they are known."""
    location = _location_of(spec)
    identity = os.path.basename(run).partition(".")[0]
    known = dict(zip(stored_arguments(spec.argv[1:]), spec.argv[1:], strict=True))
    with contextlib.suppress(OSError, StateError):
        history = job_history.beside_checkpoints(location) if location else job_history.on_this_host()
        for job in reversed(job_history.read(history, job_history.run_id(identity, location or spec.cwd))):
            if job.arguments is None:
                continue
            arguments = [known.get(word, word) for word in job.arguments]
            is_same_task = names.identity_of([spec.argv[0], *arguments], spec.env) == identity
            # The identity of arguments with a digest can't be computed.
            if is_same_task or (arguments != spec.argv[1:] and any(map(has_digest, arguments))):
                return arguments
    return None


def _sendable(place: str) -> str:
    """Returns the name of a directory as the ranks report it."""
    return urls.absolute(place).encode(errors="replace").decode()
