"""Submits a job, prints its progress, passes signals on to it, and returns its exit code."""

from __future__ import annotations

import os
import secrets
import signal
import sys
import time
from collections.abc import Callable, Collection
from contextlib import suppress
from functools import partial
from types import FrameType
from typing import TYPE_CHECKING

from msgspec.structs import replace
from rich.console import Console
from rich.text import Text

from seamark._base.environment import AUTO_RESUME, RESTARTS_ASKED
from seamark._base.job_settings import SAVE_TIMEOUT
from seamark._base.shell import seamark_command, shell_word
from seamark._base.shortening import listed, without_whole_list
from seamark._base.timers import next_beat
from seamark._protocol.codec import ProtocolError
from seamark._protocol.messages import (
    INTERRUPTED_BY_USER,
    IS_OTHERWISE_BUSY,
    NOT_PROTECTED,
    SILENT_HOST,
    CoordinatorStatus,
    EarlierJob,
    FollowJob,
    Incidents,
    IncidentsRequest,
    JobSignalled,
    JobSpec,
    JobStatus,
    Note,
    Refused,
    Resume,
    RunHistory,
    StatusRequest,
    SubmitJob,
)
from seamarkd.cli.job_history import PastJob, inherited_difference
from seamarkd.cli.run.debugger_prompt import interrupt_prompt
from seamarkd.cli.run.job_end import ENDS_AGAIN, Command, advice_lines, exit_code, suggestion, what_is_saved
from seamarkd.cli.run.job_signals import ENDING_SIGNALS, JobSignals
from seamarkd.cli.run.launchers import PROGRAM
from seamarkd.cli.run.nonblocking_output import drain_stderr, in_background
from seamarkd.cli.run.progress import (
    SECONDS,
    Events,
    Notes,
    Recoveries,
    Returns,
    Verdicts,
    is_saving,
    of_job,
    progress_line,
    result_line,
)
from seamarkd.cli.run.rank_output import Lines, RankOutput
from seamarkd.cli.run.restart_warning import RestartWarning
from seamarkd.cli.run.shard_progress import ShardProgress
from seamarkd.cli.sender import sender
from seamarkd.cli.terminal import can_redraw
from seamarkd.common import stored_variables
from seamarkd.common.jobs import ENDED, FAILED_STATES, restarts_of
from seamarkd.common.one_account import user_name
from seamarkd.common.worker_exits import exception_in
from seamarkd.exit_codes import CONFIGURATION, INTERRUPTED, SUCCEEDED, TERMINATED
from seamarkd.remote.client import DaemonClient, first_request
from seamarkd.remote.errors import RefusedError, UnreachableError
from seamarkd.views.activity import ROUTINE, activity_of
from seamarkd.views.checks import difference_of
from seamarkd.views.protection import warnings
from seamarkd.views.text import printable, styled

if TYPE_CHECKING:
    from rich.live import Live

FOLLOW_INTERVAL = 3.0
PRINT_INTERVAL = 10.0
"""Seconds between two progress lines, with ``--verbose`` or shards, if the job's state does not change."""
ANSWER_TIMEOUT = 10.0
LAST_REQUEST_TIMEOUT = 2.0
SUBMIT_TIMEOUT = 60.0
"""The submission timeout in seconds. Loading 10 million shards of a previous run takes the coordinator half of it."""
LOG_TAIL = "last lines of the failed rank's log:"
CTRL_Z = "Ctrl-Z stops only this command: the training continues"
UNWATCHED = ", but no failure is handled until you enter fg or bg"
PIDS_SHOWN = 64
SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2)


class Follower:
    """Follows one job to its end, and prints its warnings, failures, recoveries and result.

    On a terminal, but not in a notebook, it also shows a live progress line. That line is removed once a rank prints to
    the terminal, because the two would overwrite each other.

    Args:
        coordinator: the connection to the coordinator.
        job: the job's name.
        output: prints what the ranks write; None if that is not wanted.
        grace: seconds that the ranks have to end after a signal; None for the defaults.
        verbose: also print the details, each routine phase, and the progress at intervals.
        is_launcher: whether the job runs in this command, and not on a standing cluster.
        stops_at: which of SIGINT and SIGTERM stop the job. The other ones end only this command.
    """

    def __init__(
        self,
        coordinator: DaemonClient,
        job: str,
        output: RankOutput | None = None,
        *,
        grace: float | None = None,
        verbose: bool = False,
        is_launcher: bool = False,
        stops_at: Collection[int] = ENDING_SIGNALS,
    ) -> None:
        self._verbose = verbose
        self._events, self._recoveries, self._returns = Events(), Recoveries(), Returns()
        self._verdicts = Verdicts()
        self._optional_requests: set[int] = set()
        """The numbers of the requests whose refusal must not end this command."""
        self._coordinator = coordinator
        self._job = job
        self.submission = secrets.token_hex(8)
        self._console = Console(stderr=True)
        self._live: Live | None = None
        self._output = output
        self._screen = output.screen if output else Lines()
        self._told_to_end = False
        self._continued_at = 0.0
        """When this command was continued after Ctrl-Z."""
        self._is_launcher = is_launcher
        self._reader: int | None = None
        """The pid of rank 0, if it may read this command's input."""
        self._has_own_cluster = False
        self._has_checkpoint_dir = False
        """Whether the user has named a checkpoint directory, and may look there after the run."""
        self._restart_warning = RestartWarning(lambda: any(job.protected_step for job in self.earlier_jobs()))
        self._signals = JobSignals(
            job,
            terminal=self._console.is_terminal,
            grace=grace,
            is_launcher=is_launcher,
            stops_at=stops_at,
            sender="" if is_launcher else sender(),
        )
        self._shards = ShardProgress()
        self._continue_hint = ""
        """The command that continues with the job's remaining shards; empty if another command submitted the job."""
        self._command: Command | None = None
        """The command line, if this command has submitted the job."""
        self._pids: dict[str, int] = {}
        """The last pid that was printed for each member."""
        self._warnings: set[str] = set()
        self._stalled_at: tuple[int, int] | None = None
        """The generation and the step of a stall that was printed, until the job has got past it."""
        self._generation: int | None = None
        self._restart_line = ""
        """The sentence that was printed during the present restart of all workers."""
        self._notice = ""
        self._notes = Notes(verbose=verbose)
        self._signal_fd = -1
        """A file descriptor that becomes readable when a signal arrives."""
        self._printed = ""
        self._printed_at = 0.0
        self.on_status: Callable[[JobStatus], None] = lambda _: None
        self.earlier_jobs: Callable[[], list[PastJob]] = list
        """Returns the earlier jobs of this job's run, as far as this host knows them."""
        self.history: RunHistory | None = None
        """The history that this command brings from an earlier master."""
        self.continues: EarlierJob | None = None
        """The job of that master, if this host still has its memory."""

    @property
    def was_terminated(self) -> bool:
        """Whether this command has received SIGTERM."""
        return self._signals.terminated

    def leave_out_notes(self, status: JobStatus, code: str) -> None:
        """Keeps the notes with this code off the terminal, because the command has already said the same."""
        self._notes.printed.update(note.text for note in status.coded_notes if note.code == code)

    def run(self, spec: JobSpec, resume: Resume, copies: str, continue_options: str, host: str = "") -> int:
        """Submits the job and follows it; returns the command's exit code.

        ``copies`` is the directory for copies of the job's records. ``continue_options`` are the options that the user
        must add to resume unfinished shards, and are printed as a hint. ``host`` identifies this host if several hosts
        run the same command, in which case another host may already have submitted the job.
        """
        self._command = Command(sys.argv, len(spec.argv) - (spec.argv[0] == PROGRAM))
        self._has_checkpoint_dir = bool(spec.checkpoint_dir)
        if AUTO_RESUME in spec.env and RESTARTS_ASKED not in spec.env:
            self._restart_warning.call_off()
        self._signals.save_timeout = SAVE_TIMEOUT.read_or_default(spec.env)
        self._continue_hint = f"the same command{continue_options and ' with '}{continue_options}"
        return self._to_the_end(lambda: self._submit(spec, resume, copies, host), spec.log_dir)

    def detach(self, spec: JobSpec, resume: Resume, copies: str, host: str = "") -> int:
        """Submits the job as `run` does, prints its name, and returns the command's exit code at once."""
        try:
            status = self._submit(spec, resume, copies, host)
        except RefusedError as error:
            return self._refused(error)
        self.on_status(status)
        # The answer shows that the coordinator has got all that was sent before.
        with suppress(UnreachableError):
            self._coordinator.ask(partial(FollowJob, job=self._job), JobStatus, LAST_REQUEST_TIMEOUT)
        self._show_notes(status)
        self._print(f"job {self._job} is submitted. {self._ways_back}")
        print(printable(self._job))
        return SUCCEEDED

    @property
    def _ways_back(self) -> str:
        cancel = seamark_command("cancel", self._job)
        return f"To watch it: seamark run --attach {shell_word(self._job)}. To stop it: {cancel}"

    def _refused(self, error: RefusedError) -> int:
        for text in f"seamark: {error}".split("\n"):
            self._print(text)
        return CONFIGURATION

    def _submit(self, spec: JobSpec, resume: Resume, copies: str, host: str) -> JobStatus:
        with first_request(spec.max_nodes):
            cluster = self._coordinator.ask(StatusRequest, CoordinatorStatus, ANSWER_TIMEOUT)
        self._has_own_cluster = bool(cluster.incarnation)
        self._prepare_output()
        submit = partial(
            SubmitJob,
            spec=spec,
            submission=self.submission,
            resume=resume,
            books=copies,
            host=host,
            submitter=user_name(os.geteuid()),
            history=self.history,
            continues=self.continues,
            variables=None if self._is_launcher else stored_variables.stored(spec.env),
        )
        return self._coordinator.ask(submit, JobStatus, SUBMIT_TIMEOUT)

    def attach(self) -> int:
        """Follows a job that another command submitted; returns the command's exit code."""
        return self._to_the_end(self._find_job, "")

    def _find_job(self) -> JobStatus:
        status = self._coordinator.ask(partial(FollowJob, job=self._job), JobStatus, ANSWER_TIMEOUT)
        self._prepare_output()
        self._skip_earlier_notes(status)
        return status

    def _skip_earlier_notes(self, status: JobStatus) -> None:
        """Leaves the notes from before this command's start to ``seamark why``, because they may no longer be true."""
        lasting = {note.text for note in status.coded_notes if note.code == NOT_PROTECTED}
        self._notes.printed.update(text for text in status.notes if text not in lasting)

    def _prepare_output(self) -> None:
        if self._output is not None:
            self._output.prepare()

    def _to_the_end(self, begin: Callable[[], JobStatus], log_dir: str) -> int:
        previous = {signum: signal.signal(signum, self._on_signal) for signum in SIGNALS}
        if signal.getsignal(signal.SIGTSTP) is signal.SIG_DFL:
            signal.signal(signal.SIGTSTP, self._on_ctrl_z)
        # A signal ends the wait for messages. Polling for signals would take CPU time from training.
        self._signal_fd, signals = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
        woken_before = signal.set_wakeup_fd(signals, warn_on_full_buffer=False)
        try:
            status = begin()
            if self._command:
                self._print_detail(f"job {self._job}, logs in {log_dir}")
            else:
                self._print(f"job {self._job}")
            if self._console.is_terminal and can_redraw() and not in_background():
                self._live = _live_line(self._console)
                self._live.start()
            if self._output is not None:
                self._output.begin(status, self._end_live_line)
            status = self._follow(status)
        except RefusedError as error:
            return self._refused(error)
        finally:
            self._end_live_line()
            self._finish_output()
            signal.set_wakeup_fd(woken_before)
            for signum, handler in previous.items():
                # From now on Ctrl-C ends this command, and the other signals have no effect.
                signal.signal(signum, handler if signum == signal.SIGINT else signal.SIG_IGN)
            if signal.getsignal(signal.SIGTSTP) == self._on_ctrl_z:
                signal.signal(signal.SIGTSTP, signal.SIG_DFL)
            os.close(signals)
            os.close(self._signal_fd)
        if status.state not in ENDED:
            self._print(f"job {self._job} goes on without this command. {self._ways_back}")
            return TERMINATED if self._signals.left_at == signal.SIGTERM else INTERRUPTED
        return self._conclude(status)

    def _end_live_line(self) -> None:
        if self._live is not None:
            self._live.stop()

    def _finish_output(self) -> None:
        if self._output is not None and (missing := self._output.finish(lambda: self._told_to_end)):
            command = seamark_command("logs", self._job)
            self._print(f"output of the ranks may be missing here ({listed(missing)}): {command}")

    def _follow(self, status: JobStatus) -> JobStatus:
        heard_at = time.monotonic()
        ask_at = next_beat(heard_at, FOLLOW_INTERVAL)
        while status.state not in ENDED and not self._signals.left_at:
            if silence := self._describe_silence(status, time.monotonic() - heard_at):
                self._show(replace(status, sentence=silence, activity=IS_OTHERWISE_BUSY, saving=None))
            else:
                self._show(status)
            self._before_waiting(time.monotonic() - heard_at)
            wake_at = min(ask_at, self._verdicts.due_at, self._notes.due_at)
            message = self._coordinator.receive(wake_at - time.monotonic(), self._signal_fd)
            with suppress(BlockingIOError):
                os.read(self._signal_fd, signal.NSIG)
            # While this command was stopped, it could not hear the coordinator.
            heard_at = max(heard_at, self._continued_at)
            if message is not None:
                heard_at = time.monotonic()
            elif self._signals.stopping and time.monotonic() - heard_at > ANSWER_TIMEOUT:
                raise UnreachableError(
                    f"the coordinator was asked to stop {self._job} and has not answered for {ANSWER_TIMEOUT:g} s"
                )
            if isinstance(message, JobStatus) and message.job == self._job:
                status = message
            if isinstance(message, JobSignalled):
                self._print(self._signals.answered(message))
            if isinstance(message, Incidents):
                self._verdicts.hold(self._recoveries.lines(message.incidents), time.monotonic())
            if isinstance(message, Refused) and message.request not in self._optional_requests:
                raise RefusedError(message.reason)
            if time.monotonic() >= ask_at:
                ask_at = next_beat(time.monotonic(), FOLLOW_INTERVAL)
                self._coordinator.send(lambda n: FollowJob(n, self._job))
                self._ask_for_incidents()
            requests, notes = self._signals.due(time.monotonic(), heard_at)
            for request in requests:
                self._coordinator.send(request)
            for note in notes:
                self._print(note)
        return status

    def _describe_silence(self, status: JobStatus, seconds: float) -> str:
        """Says what it means that the coordinator has been silent for ``seconds``; empty if that is still normal."""
        ranks = "; the running ranks continue without it" if status.alive else ""
        return f"the coordinator does not answer{ranks}" if seconds > ANSWER_TIMEOUT else ""

    def _before_waiting(self, silence: float) -> None:
        """Lets a subclass stop following with an exception. The coordinator has been silent for ``silence`` seconds."""

    def _show(self, status: JobStatus) -> None:
        self.on_status(status)
        self._reader = status.pids.get(f"{self._job}/0") if self._is_launcher and status.state == "RUNNING" else None
        self._show_recoveries(status)
        self._show_restart(status)
        has_new_pids = status.pids != self._pids and len(status.pids) == status.world_size
        if status.state == "RUNNING" and has_new_pids:
            new, self._pids = status.pids.items() - self._pids.items(), status.pids
            ranks = sorted((int(member.rpartition("/")[2]), pid) for member, pid in new)
            self._print_detail(listed((f"rank {rank} pid {pid}" for rank, pid in ranks), PIDS_SHOWN) if ranks else "")
        if back := self._returns.take(status):
            self._print(of_job(status, back))
        if status.state in ("STARTING", "RUNNING"):
            self._show_warnings(status)
        self._show_notes(status)
        self._signals.is_saving = is_saving(status)
        self._recoveries.observe(status)
        if self._recoveries.is_ready:
            self._ask_for_incidents()
        if line := self._progress(status, time.monotonic()):
            if status.state == "RESTARTING":
                self._restart_line = status.sentence
            self._print(line)

    def _progress(self, status: JobStatus, now: float) -> Text | None:
        """Updates the live line, and returns a line that stays on the screen if one is due."""
        shards = self._shards.text(status.running_for, status.datasets)
        if self._live is not None and self._live.is_started:
            is_starting = status.state in ("PENDING", "STARTING") and status.activity in ROUTINE
            brief = is_starting and not self._verbose
            self._live.update(of_job(status, "is starting") if brief else progress_line(status, shards), refresh=True)
        elif self._verbose or shards:
            # Repeating the line would break up a rank's progress bar, or the input at its prompt.
            is_busy = self._console.is_terminal and self._screen.unfinished
            state = SECONDS.sub("", activity_of(status))
            if state == self._printed and (is_busy or now - self._printed_at < PRINT_INTERVAL):
                return None
            self._printed, self._printed_at = state, now
            return progress_line(status, shards)
        return of_job(status, event) if (event := self._events.take(status, now)) else None

    def _ask_for_incidents(self) -> None:
        if self._recoveries.should_ask():
            self._optional_requests.add(self._coordinator.send(partial(IncidentsRequest, job=self._job)))

    def _show_recoveries(self, status: JobStatus) -> None:
        self._verdicts.observe(status, time.monotonic())
        for line in self._verdicts.due(status, self._recoveries.reported, time.monotonic()):
            self._print(line)

    def _show_last_recoveries(self, status: JobStatus) -> None:
        """Prints the lines about resumes that the end of the job has overtaken."""
        recoveries = self._recoveries
        recoveries.observe(status)
        has_resumed = status.checks is not None and status.recovered > recoveries.reported
        if recoveries.is_pending and (has_resumed or status.state == "SUCCEEDED"):
            # The coordinator of another host may have ended already.
            with suppress(ProtocolError, RefusedError, UnreachableError):
                request = partial(IncidentsRequest, job=self._job)
                answer = self._coordinator.ask(request, Incidents, LAST_REQUEST_TIMEOUT)
                self._verdicts.hold(recoveries.lines(answer.incidents), time.monotonic())
        self._show_recoveries(status)

    def _show_differences(self, status: JobStatus) -> None:
        """Prints the run's first difference, unless this command has done so."""
        if status.checks is None:
            return
        step = status.checks.continues_from
        inherited = inherited_difference(self.earlier_jobs(), step) if step else ""
        # The result of a job that was stopped for its difference says the same.
        is_said = self._verdicts.has_shown_difference or status.end_code in ENDS_AGAIN
        own = "" if is_said else difference_of(status)
        for difference in filter(None, (inherited, own)):
            self._print(styled((f"warning: {difference}", "yellow")))

    def _show_restart(self, status: JobStatus) -> None:
        """Prints why all workers were restarted, unless an earlier permanent line already gave the reason."""
        before, self._generation = self._generation, status.generation
        # A job that has lost a node may wait for another one before it starts.
        has_stopped = before is not None and (status.generation > before or status.state == "PENDING")
        if has_stopped and status.restarted_because not in self._restart_line:
            self._restart_line = status.restarted_because
            self._print(of_job(status, status.restarted_because))
        if status.generation != before:
            self._restart_line = ""

    def _show_warnings(self, status: JobStatus) -> None:
        """Prints each warning when it first applies, but for a lack of snapshot memory and a difference after a resume.

        The ranks report the former, and the latter belongs to the lines of its resume.
        """
        # Outside the wrapper the ranks say why they make no step, and an evaluation is worth no warning.
        still_for = 0.0 if status.tracked and status.iteration < 0 else status.still_for
        present = warnings(replace(status, protection=None, checks=None, still_for=still_for))
        if status.wait is not None and status.wait.kind != SILENT_HOST:
            self._stalled_at = status.generation, status.step
        elif self._stalled_at is not None and self._stalled_at != (status.generation, status.step):
            self._print(of_job(status, "makes progress again") if self._stalled_at[0] == status.generation else "")
            self._stalled_at = None
        for key in present.keys() - self._warnings:
            self._print(styled((f"warning: {present[key]}", "yellow")))
        self._warnings = set(present)

    def _show_notes(self, status: JobStatus) -> None:
        if status.notice != self._notice:
            self._notice = status.notice
            if status.notice:
                self._print_note(status, status.notice)
        for text in self._notes.take(status, time.monotonic()):
            self._print_note(status, text)
        if warning := self._restart_warning.take(status):
            self._print(styled((warning, "yellow")))

    def _print_note(self, status: JobStatus, text: str) -> None:
        self._print(f"note: {without_whole_list(text)}")
        self._print_suggestion(next((note for note in status.coded_notes if note.text == text), Note(text)))

    def _print_suggestion(self, note: Note) -> None:
        for line in suggestion(note, self._command):
            self._print(line)

    def _print_detail(self, text: str) -> None:
        if self._verbose:
            self._print(text)

    def _print(self, text: str | Text) -> None:
        if text:
            if self._screen.end():
                self._console.line()
            self._console.print(styled(text) if isinstance(text, str) else text, soft_wrap=True)

    def _on_signal(self, signum: int, frame: FrameType | None) -> None:
        if signum == signal.SIGINT and self._reader and interrupt_prompt(self._screen.tail, self._reader):
            return
        self._told_to_end |= signum in ENDING_SIGNALS
        self._print(self._signals.received(time.monotonic(), signum))

    def _on_ctrl_z(self, signum: int, frame: FrameType | None) -> None:
        """Says that the ranks keep running, as they do under torchrun, and then stops this process."""
        self._print(CTRL_Z + UNWATCHED if self._is_launcher else CTRL_Z)
        drain_stderr()
        signal.signal(signum, signal.SIG_DFL)
        signal.raise_signal(signum)
        signal.signal(signum, self._on_ctrl_z)
        self._continued_at = time.monotonic()

    def _has_shown_cause(self, status: JobStatus) -> bool:
        """Whether the job has ended by an exception whose traceback is on the terminal already."""
        error = exception_in(status.log_tail)
        is_cause = error.partition(":")[0] in status.result
        return is_cause and self._output is not None and self._output.tracebacks.has_shown(error)

    def _conclude(self, status: JobStatus) -> int:
        self._show_notes(status)
        self._show_last_recoveries(status)
        has_failed = status.state in FAILED_STATES
        if status.log_tail and has_failed and not self._has_shown_cause(status):
            self._print(LOG_TAIL)
            for text in status.log_tail:
                self._print(f"  {text.expandtabs()}")
        self._show_differences(status)
        if status.incidents and (has_failed or self._verbose):
            what = "restart" if restarts_of(status) else "failure"
            self._print(f"the cause and the cost of each {what}: {seamark_command('why', status.job)}")
        said = [*self._notes.printed, *(line.text for line in status.last_lines)]
        if not any(status.unsaved in text for text in said):
            self._print(status.unsaved)
        terminated = self._signals.terminated
        code = exit_code(status, terminated=terminated, has_own_cluster=self._has_own_cluster)
        # Apart from its user, only SIGTERM and a preemption notice stop a job that runs in this command.
        is_stopped_by_host = code == TERMINATED or (self._is_launcher and status.end_code != INTERRUPTED_BY_USER)
        self._show_result(status, is_preempted=status.state == "CANCELLED" and is_stopped_by_host)
        done = sum(dataset.done for dataset in status.datasets)
        total = sum(dataset.total for dataset in status.datasets)
        if self._continue_hint and 0 < done < total:
            self._print(f"{done} of {total} shards are done: {self._continue_hint} continues with the others")
        # After a signal of a scheduler, the cluster may end too.
        can_resubmit = not self._command or (status.end_code == INTERRUPTED_BY_USER and not self._is_launcher)
        for text in advice_lines(status, None if can_resubmit else self._command):
            self._print(text)
        return code

    def _show_result(self, status: JobStatus, *, is_preempted: bool) -> None:
        """Prints how the job has ended and what it has saved. These share a line, except after a failure."""
        may_look = self._verbose or self._has_checkpoint_dir
        saved = what_is_saved(status, terminated=self._signals.terminated, says_if_none_is_kept=may_look)
        # The line about this command's own signal has given the reason.
        is_said = status.result == f"stopped: {self._signals.reason}"
        shown = replace(status, result="") if is_said else status
        result = result_line(shown, self._recoveries, is_preempted=is_preempted)
        if status.state in FAILED_STATES:
            self._print(result)
            self._print_suggestion(Note(status.result, status.end_code, status.end_options))
            self._print(saved)
        else:
            self._print(result + printable(f"; {saved}" if saved else ""))


def _live_line(console: Console) -> Live:
    from rich.live import Live

    return Live(console=console, auto_refresh=False, transient=True)
