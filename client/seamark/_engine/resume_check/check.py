"""`ResumeChecker`, which records steps in every attempt and judges those that a resume repeats.

The ranks compare their own records, and agree on the verdict after the last repeated step, or as soon as a vote shows a
difference. Until then the resume is provisional, and no state is saved.
"""

from __future__ import annotations

import math
import threading
import time
import weakref
from collections.abc import Mapping

from seamark._base import urls
from seamark._engine.fall_back.early_end import EarlyEnd, Reach
from seamark._engine.pacing import NEVER
from seamark._engine.resume_check.batch_window import BatchWindow, is_milestone
from seamark._engine.resume_check.chances import Circumstances
from seamark._engine.resume_check.circumstances import circumstances_of, is_other_machine, with_suspects
from seamark._engine.resume_check.comparison import (
    Finding,
    compare,
    loss_of,
    shown_determinism,
    verdict_of,
    with_known_loss,
)
from seamark._engine.resume_check.doubts import Doubt, doubt_of
from seamark._engine.resume_check.recorder import Recorder
from seamark._engine.resume_check.stored_trace import StoredTrace
from seamark._engine.training_run import TrainingRun
from seamark._protocol.messages import DIFFERS, ResumeVerdict, StepLoss
from seamark._state.known_losses import forget_losses, forget_obstacles, known_losses
from seamark._state.loaders.resizing import RESIZING
from seamark._state.loaders.traced_batches import listen_to_batches
from seamark._state.schema import Metadata
from seamark._state.tracked_state import TrackedState
from seamark._storage.memory.retention import Vote
from seamark._storage.traces import MOST_COMPARED, PATIENCE, StepRecord, last_whole_step, worth_keeping
from seamark._torch.background import Background
from seamark._torch.group import decide, gather, own_rank, world_size
from seamark._worker.activity.steps import STEPS, timed
from seamark._worker.connection.notices import report_losses, report_verdict
from seamark._worker.errors.hook_errors import contained
from seamark._worker.errors.suspects import SUSPECTS
from seamark._worker.errors.training_errors import judge_end_with
from seamark._worker.user_stops import is_job_interrupted

FOLLOWED_STEPS = 16
"""The number of steps that are recorded after each snapshot. Later, it is one step after each vote."""
SAMPLE_EVERY = 10.0
"""The seconds between two records once a resume has all that it compares. These only show the course of the loss."""
REPORT_EVERY, REPORTED_LOSSES = 5.0, 32
"""The seconds between two reports of rank 0's losses, and the most losses in one."""


class ResumeChecker:
    """Keeps one rank's trace during one attempt, and checks the resume with which the attempt has begun.

    Construct it on all ranks, right after ``TrainingRun.restore``.

    Args:
        saved: the metadata of the restored state; None if no state of Seamark's is restored.
        is_last_saved: False for a loop that the script only passes on its way to the interrupted one.
        sees_edits: whether a later job finds out that the script was edited.
    """

    def __init__(
        self, run: TrainingRun, state: TrackedState, saved: Metadata | None, *, is_last_saved: bool, sees_edits: bool
    ) -> None:
        self._sees_edits = sees_edits
        self._run, self._snapshots, self._is_last_saved = run, run.snapshots, is_last_saved
        self._descent = run.descent
        self._rank, self._ranks, self._resumed_from = own_rank(), world_size(), run.step
        self._source, directory = run.call.state_source, run.training.directory
        state.trace = run.descent.run_id
        state.origin = run.descent.begin(saved, run.step, is_of_parent=run.is_of_parent)
        self._trace = StoredTrace(state.trace, run.training.memory, directory and urls.absolute(directory))
        self._state, state.recorded_loss = state, (saved or {}).get("recorded_loss")
        self._recorder = Recorder(state, self._after_observation)
        self._lock = threading.Lock()
        """Protects the records, which the training loop and the thread of the votes both collect."""
        self._records: dict[int, StepRecord] = {}
        self._first: dict[int, StepRecord] = {}
        """The records of earlier attempts, until the verdict. A further failure before then is judged by them too."""
        self._expected: list[int] = []
        self._why_not = ""
        self._known = Circumstances()
        self._is_same_training = True
        """Whether the resumed run is meant to equal an undisturbed one."""
        self._is_pending = self._is_unsent = False
        self._after_vote, self._reported_step = -1, run.step - 1
        self._reported_at = self._recorded_at = time.monotonic()
        self._writer: Background[None] | None = None
        self._verdict_step = NEVER
        """The step before which all ranks have repeated all that they compare."""
        self._is_decided = False
        """Whether a vote has shown that the verdict need not wait for that step."""
        self._early_end: EarlyEnd | None = None
        SUSPECTS.forget_restore()
        STEPS.is_traced = True
        forget_losses()
        if saved is not None or run.step:
            self._expect(saved or {})
        run.snapshots.follower = weakref.ref(self)
        run.conclude_check = weakref.WeakMethod(self._judge_together)

    def _expect(self, saved: Metadata) -> None:
        run, self._is_pending = self._run, True
        trace, self._why_not = self._trace.find(run.step, is_in_directory=self._source != "memory")
        if saved.get("generators", (0, self._ranks))[1] != self._ranks:
            self._why_not, self._is_same_training = "the world size has changed", False
        elif run.repeats_bad_step:
            self._why_not = "a bad step is computed again"
        elif run.is_of_parent:
            self._why_not, self._is_same_training = "the run starts from its parent", False
        elif trace:
            self._first = {record.step: record for record in trace.records}
            # The first pass may have made the updates that this one leaves out.
            last = run.guard.first_left_out(run.step)
            repeated = sorted(step for step in self._first if run.step <= step <= last)[:MOST_COMPARED]
            self._expected = repeated if any(self._first[step].is_of_step for step in repeated) else []
            was_deterministic = trace.is_deterministic and not run.descent.is_noisy
            known = circumstances_of(self._state, was_deterministic=was_deterministic)
            self._known = known._replace(is_edited=bool(run.descent.edits))
            SUSPECTS.is_other_machine = is_other_machine(trace.records)
            SUSPECTS.possible = tuple(dict.fromkeys((*trace.suspects, *SUSPECTS.possible)))
        if self._expected:
            self._why_not = "the loop has ended before a recorded step"
        if self._is_same_training and not run.repeats_bad_step:
            self._watch_end()
        self._verdict_step = max(gather(max(self._expected, default=run.step))) + 1
        run.descent.await_verdict(self._verdict_step)
        if self._source == "disk":
            self._trace.note_checkpoint(run.step)

    def _watch_end(self) -> None:
        with_loss = [step for step in self._expected if self._first[step].losses]
        self._early_end = self._descent.watch_end(Reach(max(with_loss, default=-1), has_loss=True))
        if self._early_end:
            judge_end_with(self._early_end.judge)

    # --- in the training loop ------------------------------------------------------------------------------

    def judge_if_due(self, step: int) -> int:
        """Gives the verdict if it is due, and returns the next step that needs this call. Call it before the vote.

        If the resume differs, this ends the attempt.
        """
        if not self._is_pending:
            return NEVER
        self._run.wait_for_vote()
        if step < self._verdict_step and not self._is_decided:
            return self._verdict_step
        self._judge_together()
        return NEVER

    def _judge_together(self) -> None:
        if not self._is_pending:
            return
        findings = self._final_findings()
        verdict, doubt, is_deterministic = decide(findings, lambda each: self._judged(dict(enumerate(each))), None)
        self._is_pending = False
        self._fall_if_wrong(verdict, doubt, is_together=True)
        if self._rank == 0:
            self._report(verdict)
        with self._lock:
            self._trace.note_determinism(is_deterministic)
            earlier = {step: record for step, record in self._first.items() if step < self._resumed_from}
            self._records = earlier | self._records
            self._first = {}
            self._expected = []
            self._descent.confirm(is_final=True)
            self._store()

    def _final_findings(self) -> tuple[Finding, Finding]:
        """Returns this rank's finding, and the one that would hold in a deterministic run."""
        with contained():
            self._recorder.end()
            self._recorder.wait_for(math.inf)
            self._collect()
        # The script may have left the loop in a repeated step.
        end = self._run.step + 1
        return self._finding(end), self._finding(end, presumes_determinism=True)

    def _judged(self, findings: Mapping[int, tuple[Finding, Finding]]) -> tuple[ResumeVerdict, Doubt, bool | None]:
        usual = {rank: each[0] for rank, each in findings.items()}
        strict = {rank: each[1] for rank, each in findings.items()}
        resume = self._ranks, self._resumed_from, self._source, self._descent.edits
        doubt = doubt_of(strict, *resume, was_deterministic=self._known.was_deterministic)
        return verdict_of(usual, *resume), doubt, shown_determinism(usual, self._resumed_from)

    def _fall_if_wrong(self, verdict: ResumeVerdict, doubt: Doubt, *, is_together: bool) -> None:
        # Ctrl-C may have cut a step short, and the user has asked for another batch size.
        if not self._descent.can_fall or is_job_interrupted() or RESIZING.sizes:
            return
        if verdict.outcome == DIFFERS or doubt.difference:
            # The process may end next, and a write that is cut off leaves no trace beside the checkpoints.
            self._wait_for_writer()
        if verdict.outcome != DIFFERS:
            verdict = self._descent.settle(verdict, doubt, is_together=is_together)
        if verdict.outcome == DIFFERS:
            # A rank that judges alone is closing its loop, and Python would ignore an exception.
            self._descent.fall(verdict, is_together=is_together, can_raise=is_together)

    def before_step(self, step: int) -> int:
        """Records the step if it is due, and returns the next step that needs this call. Call it after the vote."""
        if self._first and RESIZING.sizes:
            # The recorded batches and losses are of another size.
            with self._lock:
                self._first, self._expected, self._why_not = {}, [], "the batch size has changed"
        is_due = self._next_recorded(step) == step
        # The duties run in the step after a vote in any case.
        self._recorded_at = time.monotonic() if is_due else self._recorded_at
        self._after_vote = step + 1 if self._snapshots.voted_at == step and self._wants_record() else -1
        with contained():
            self._recorder.end()
            self._recorder.window = None
            listen_to_batches(self._after_batch)
            if self._run.saved_step != self._resumed_from:
                with self._lock:
                    self._trace.note_checkpoint(self._run.saved_step)
            self._collect()
            if is_due:
                has_snapshot = step == self._run.latest_snapshot
                self._recorder.begin(step, has_snapshot=has_snapshot)
                if has_snapshot and self._sees_edits and not self._run.probe:
                    self._recorder.watch_effect()
        upcoming = self._next_recorded(step + 1)
        # A step's batch is fetched before the step begins.
        STEPS.is_traced = is_due or upcoming == step + 1 or STEPS.is_observed
        return step + 1 if STEPS.is_traced else upcoming - 1

    def _wants_record(self) -> bool:
        return not self._has_enough() or time.monotonic() > self._recorded_at + SAMPLE_EVERY

    def _has_enough(self) -> bool:
        """Returns whether a resume from the latest snapshot would compare no further record."""
        first = self._run.latest_snapshot
        return sum(step >= first for step in self._records) >= MOST_COMPARED

    def _next_recorded(self, step: int) -> int:
        if step < self._run.latest_snapshot + FOLLOWED_STEPS:
            return step
        return min((each for each in (self._after_vote, *self._expected) if each >= step), default=NEVER)

    def before_update(self) -> None:
        """Reports an update that torch's optimizer hook may not see."""
        # An update by hand is reported ahead of its backward pass, whose loss ends the probe.
        if self._run.probe and not any(self._state.state.optimizers()):
            return
        self._recorder.before_update()
        if self._run.probe:
            self._end_probe()

    def after_step(self) -> None:
        """Ends the recording of a step."""
        with contained():
            self._recorder.after_step()
            self._collect()
        self._recorder.end()
        if self._run.probe:
            self._end_probe()

    def _after_observation(self) -> None:
        self._run.has_records = True
        if self._early_end:
            self._early_end.recorded_step = self._run.step
        probe = self._run.probe
        # The gradients show what the script does after its backward pass, such as clipping.
        if probe and probe.may_run_backward and self._recorder.awaits_gradients and not self._run.exits:
            if self._recorder.losses == 1:
                # The probe's time may end before the update.
                self._save_trace()
        elif probe:
            self._end_probe()
        with contained():
            self._collect()

    @timed
    def _after_batch(self, loader: str, number: int, batch: object, indices: int | None) -> None:
        run, recorder = self._run, self._recorder
        if recorder.window is None:
            # A new pass may be an evaluation, which few of the recorded steps would meet by chance.
            if number > 1 or self._has_enough():
                return
            recorder.window = BatchWindow(run.step if run.is_in_step else run.step - 1, is_whole=False)
            STEPS.is_traced = True
            STEPS.wake()
        with contained():
            count = recorder.add_batch(loader, number, batch, indices)
            # A single batch is stored with the next observation.
            if count > 1 and is_milestone(count):
                self._collect()

    def _end_probe(self) -> None:
        """Saves the record of the step after SIGTERM, and exits."""
        probe = self._run.probe
        assert probe is not None
        if not self._run.exits:
            probe.extend(2 * PATIENCE)
            self._save_trace()
        probe.wait_for_ranks()
        self._run.exit()

    def _save_trace(self) -> None:
        with contained():
            self._recorder.wait_for(math.inf)
            self._collect()
            self._wait_for_writer()
            self._trace.write()

    def _collect(self) -> None:
        with self._lock:
            new = {record.step: record for record in self._recorder.collect()}
            # Ctrl-C may have cut an update short, so a resume must not be compared with the steps after it.
            if new and not is_job_interrupted():
                self._records = self._records | new
                if (latest := new[max(new)]).losses:
                    # Each micro-batch has a share of the step's loss, and only the first ones are recorded.
                    count = self._recorder.accumulated
                    shares = latest.losses[:count]
                    self._state.recorded_loss = latest.step, sum(shares) / len(shares) * count
                self._store()

    def _store(self) -> None:
        # The user may still have to undo an edit, and the next resume is then compared with the earlier records.
        if self._descent.is_unmeasured:
            return
        self._trace.note_anchors(self._snapshots.anchors.steps)
        if len(self._records) > 2 * MOST_COMPARED and not self._is_pending:
            starts = {*(kept.step for kept in self._snapshots.memory.kept.versions()), *self._trace.checkpoints}
            starts.add(last_whole_step(self._records.values()))
            self._records = worth_keeping(self._records, {*starts, *self._trace.anchors} - {-1})
        self._trace.update(self._trusted())
        self._is_unsent = True

    def _trusted(self) -> dict[int, StepRecord]:
        """Returns the records by which a later resume is judged. Those of a provisional resume may be wrong."""
        return self._first if self._descent.is_unjudged else self._records

    def end(self) -> None:
        """Ends the recording after the loop. If the verdict is still open, each rank judges for itself."""
        self._recorder.end()
        listen_to_batches(None)
        STEPS.is_traced = True
        with contained():
            self.wait_for_vote()
            if self._is_pending:
                self._judge_alone()
            # The directory may be removed next, and a late write would create it again.
            self._wait_for_writer()
            if losses := self._new_losses():
                report_losses(losses)
        forget_obstacles()

    def _judge_alone(self) -> None:
        own, strict = self._final_findings()
        verdict, doubt, is_deterministic = self._judged({self._rank: (own, strict)})
        self._is_pending = False
        self._fall_if_wrong(verdict, doubt, is_together=False)
        # If a failure has come before the first repeated step, the next resume gets the verdict.
        if verdict.outcome == DIFFERS or (self._rank == 0 and (own.pairs or own.lost or not self._expected)):
            self._report(verdict)
        self._keep_determinism(is_deterministic)
        # An exception may be closing the loop, and another rank or the next attempt may still fall.
        self._descent.confirm(is_final=False)

    def _keep_determinism(self, is_shown: bool | None) -> None:
        """Stores what a verdict at the loop's end has shown. No vote follows that would pass the trace on."""
        with self._lock:
            if not self._trace.note_determinism(is_shown):
                return
            self._store()
        if self._trace.is_due(self._trusted()):
            self._wait_for_writer()
            self._trace.write()

    def hold_snapshot(self) -> None:
        """Takes no further snapshot, so that a failure repeats steps. Call it in the same step on all ranks."""
        self._snapshots.holds.add("steps are to be repeated")

    def wait_for_vote(self) -> None:
        """Waits a short time for the vote that is under way, which collects records too."""
        if self._is_pending and (voting := self._snapshots.voting):
            voting.ends_within(PATIENCE)

    def _wait_for_writer(self) -> None:
        if self._writer:
            self._writer.ends_within(2 * PATIENCE)

    # --- in the thread of the votes ------------------------------------------------------------------------

    def vote(self, step: int, own: Vote) -> Vote:
        """Returns ``own`` with the status of this rank's comparison, which covers the steps before ``step``."""
        with contained():
            self._recorder.wait_for(step)
            self._collect()
        own = own._replace(has_records=self._is_unsent)
        if not self._is_pending:
            return own
        diverges = self._finding(step).differs_at is not None
        return own._replace(unjudged=True, diverges=diverges, compares=any(each >= step for each in self._expected))

    def follow(self, step: int, vote: Vote) -> None:
        """Acts on the summed votes: notes whether the verdict is known, and passes the trace on."""
        storage = self._snapshots.memory
        # At SIGTERM, a few steps are too little evidence for a save, and too little work to be missed.
        may_save = vote.leaves and step >= self._resumed_from + FOLLOWED_STEPS
        self._is_decided = bool(vote.diverges or not vote.compares or may_save)
        if vote.has_records:
            self._is_unsent = False
            self._trace.keep_copies(storage.send_to_next_host(self._trace.encoded))
        if not (self._writer and self._writer.is_busy):
            self._pass_on()

    def _finding(self, step: int, *, presumes_determinism: bool = False) -> Finding:
        end = min(step, max(self._expected, default=-1) + 1)
        again = {each: record for each, record in self._records.items() if each < end}
        known = with_suspects(self._known)._replace(presumes_determinism=presumes_determinism)
        finding = compare(self._first, again, self._resumed_from, known)
        if known_losses() and self._is_same_training:
            finding = with_known_loss(finding, self._resumed_from)
        lost = (*known_losses(), *SUSPECTS.lost)
        return finding._replace(why_not=self._why_not, lost=lost, possible=SUSPECTS.possible)

    def _report(self, verdict: ResumeVerdict) -> None:
        if self._is_last_saved or verdict.outcome == DIFFERS or verdict.not_restored:
            report_verdict(verdict)

    def _new_losses(self) -> list[StepLoss]:
        """Returns a sample of the losses since the last call; none on other ranks than 0."""
        new = [record for step, record in self._records.items() if step > self._reported_step and self._rank == 0]
        self._reported_at, self._reported_step = time.monotonic(), new[-1].step if new else self._reported_step
        return [*filter(None, map(loss_of, new[:: len(new) // REPORTED_LOSSES + 1]))]

    def _pass_on(self) -> None:
        """Writes the trace beside a new checkpoint and reports losses, if either is due, without waiting."""
        with self._lock:
            writes = self._trace.is_due(self._trusted())
        losses = self._new_losses() if time.monotonic() > self._reported_at + REPORT_EVERY else []
        if writes or losses:
            trace, self._writer = self._trace, self._writer or Background("seamark-trace", can_wait=True)

            def pass_on() -> None:
                if writes:
                    trace.write()
                if losses:
                    report_losses(losses)

            self._writer.start(pass_on)
