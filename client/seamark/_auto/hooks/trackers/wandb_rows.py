"""Gives W&B the rows and the summary of an undisturbed run.

Each point goes into the run's `Curve`, which snapshots keep. W&B gets each complete row that it lacks, and so also
those that an earlier attempt had not uploaded. An open row stays here: W&B would close it at a failure, and then
refuse the values that the resumed step adds.
"""

from __future__ import annotations

import atexit
import contextlib
import sys
import time
from collections.abc import Mapping, Sequence
from typing import Any

from seamark._auto.files.curves import Curve, MetricRule
from seamark._auto.files.logger_steps import LoggerSteps
from seamark._auto.hooks.trackers import wandb_files
from seamark._auto.phases import IN_LOOP, REPLAY
from seamark._auto.run.script_run import ScriptRun, current_run
from seamark._base.patching import before_call, patch, replaced, unpatched
from seamark._worker.connection.notices import tell_user
from seamark._worker.stops import preemption
from seamark._worker.user_stops import is_job_interrupted

UNCOUNTED_STEPS = (
    "W&B numbers this run's points itself, as with sync_tensorboard or in shared mode. After the resume, its curves "
    "may have a gap, the repeated steps twice, and later points at other steps. Plot them against a step that the "
    "script logs"
)
AGGREGATES = ("first", "last", "min", "max", "mean")
REPEATED_QUESTIONS = 2

_feeds: dict[Any, WandbFeed] = {}
"""The feeds of the open runs, by W&B's interface to its process."""
_unfollowed: set[str] = set()
"""The runs that could get no feed. Another try would delay each of their points."""
_step_patch = contextlib.ExitStack()


class WandbFeed:
    """Passes the curve of an open run to W&B's process.

    Args:
        is_attached: whether another process has opened the run. Several may then log to one row, so it is not held.
    """

    def __init__(self, script: ScriptRun, run: Any, *, is_attached: bool) -> None:
        self._script = script
        self._id: str = run.id
        self._interface = _interface_of(run)
        self._messages = sys.modules["wandb.proto.wandb_internal_pb2"]
        self._is_attached = is_attached
        # W&B's process reports step 0 until it gets a point, which may be empty.
        empty = self._messages.PartialHistoryRequest(action={"flush": False})
        self._call("_publish_partial_history", empty)
        self._next = _next_step_of(run)
        """The first step that W&B still takes."""

    @property
    def _steps(self) -> LoggerSteps:
        """The counts of the process, in which the first use enters this run."""
        script = self._script
        steps = script.outputs.logger_steps
        if self._id not in steps.is_continued:
            name = f"first step of W&B's run {self._id}"
            steps.is_continued[self._id] = script.has_state and name in script.notes
            if not steps.is_continued[self._id]:
                script.note(name, self._next)
            steps.following.setdefault(self._id, script.notes[name])
        if not steps.are_restored and script.position.phase not in REPLAY:
            # The script may continue from a checkpoint of its own.
            steps.following[self._id] = max(steps.following[self._id], self._next)
        return steps

    @property
    def _curve(self) -> Curve:
        return self._steps.curves.setdefault(self._id, Curve())

    @property
    def is_continued(self) -> bool:
        """Whether an earlier attempt has logged to the run."""
        return self._steps.is_continued[self._id]

    @property
    def step(self) -> int:
        """The value of ``run.step`` in an undisturbed run."""
        return self._steps.following[self._id]

    @property
    def _is_replayed(self) -> bool:
        return self.is_continued and self._script.position.phase in REPLAY

    @property
    def _is_provisional(self) -> bool:
        """Whether the steps may still turn out wrong. W&B could not take their rows back."""
        return self._script.position.phase in IN_LOOP and self._script.outputs.provisional.is_on

    def skip_rows_in(self, directories: Sequence[str]) -> None:
        """Goes on after the rows that the earlier attempts of an offline run have written."""
        if self.is_continued:
            self._advance(wandb_files.next_step(directories, self._id))

    def add_point(self, request: Any) -> None:
        """Takes a ``PartialHistoryRequest`` in W&B's place."""
        step = request.step.num if request.HasField("step") else None
        commits = request.action.flush if request.HasField("action") else step is None
        with self._steps.lock:
            if step is not None and step < self.step:
                if step < self._next and not self._is_replayed:
                    # W&B drops the point too, and says why.
                    self._call("_publish_partial_history", request)
                return
            step = self._steps.count(self._id, step, commits=commits)
            self._curve.add(step, {item.key: item.value_json for item in request.item}, commits=commits)
            self.catch_up()

    def add_summary(self, record: Any) -> None:
        """Notes a ``SummaryRecord``."""
        with self._steps.lock:
            for item in record.update:
                self._curve.set_summary(item.nested_key or [item.key], item.value_json)
            for item in record.remove:
                self._curve.latest.pop(item.key or item.nested_key[0], None)

    def add_rule(self, record: Any) -> None:
        """Notes a ``MetricRecord``."""
        name = record.name or record.glob_name
        with self._steps.lock:
            rules = self._curve.rules
            if record._control.overwrite or name not in rules:
                rules[name] = MetricRule()
            rule = rules[name]
            rule.axis = record.step_metric or rule.axis
            rule.adds_axis |= record.options.step_sync
            if record.HasField("summary"):
                rule.has_summary = not record.summary.none
                rule.summary = {each: each for each in AGGREGATES if getattr(record.summary, each, False)}
            if record.summary.best:
                rule.summary["best"] = "max" if record.goal == record.GOAL_MAXIMIZE else "min"

    def catch_up(self) -> None:
        """Sends what W&B lacks, unless the script has yet to reach the saved step."""
        with self._steps.lock:
            self._curve.drop_rows(self._next, time.time())
            if not self._is_replayed:
                self._send_summary(but={} if self._is_provisional else self._send_rows())

    def close(self, *, is_interrupted: bool) -> None:
        """Completes the open row before the run ends, unless a resume will do that."""
        with self._steps.lock:
            if is_interrupted and not self._has_failed_here_before():
                return
            self._curve.commit()
            self._send_summary(but=self._send_rows())
            if not is_interrupted:
                del self._steps.curves[self._id]

    def _has_failed_here_before(self) -> bool:
        """Whether the last attempt has ended in the same open row, which then may never be completed."""
        row = self._curve.open_row
        if row is None or self._is_replayed:
            return False
        name = f"open row of W&B's run {self._id}"
        before = self._script.notes.get(name)
        self._script.note(name, row.step)
        return bool(before == row.step)

    def _send_rows(self) -> dict[str, str]:
        """Sends the rows that W&B lacks, and returns their last values."""
        curve = self._curve
        if self._next < curve.kept_from:
            tell_user(
                f"W&B lacks the points of its steps {self._next} to {curve.kept_from - 1}, which were too old for the "
                "snapshot. They are in the W&B folder of the earlier attempt"
            )
        sent: dict[str, str] = {}
        for row in curve.take_rows(self._next, time.time()):
            self._send_row(row.step, row.values, commits=True)
            sent |= row.values
        if self._is_attached and curve.open_row and curve.open_row.step >= self._next:
            self._send_row(curve.open_row.step, curve.open_row.values, commits=False)
        self._advance(self.step)
        return sent

    def _advance(self, step: int) -> None:
        if step > self._next:
            self._send_row(step, {}, commits=False)

    def _send_row(self, step: int, values: Mapping[str, str], *, commits: bool) -> None:
        request = self._messages.PartialHistoryRequest()
        for key, text in values.items():
            request.item.add(key=key, value_json=text)
        # W&B would drop a row with a step if another process has logged to the run meanwhile.
        if step != self._next:
            request.step.num = step
        request.action.flush = commits
        self._call("_publish_partial_history", request)
        self._next = step + commits

    def _send_summary(self, but: Mapping[str, str]) -> None:
        """Corrects the summary of a continued run. W&B has taken the values in ``but`` from their rows."""
        if not self.is_continued:
            return
        record = self._messages.SummaryRecord()
        for key, text in self._curve.take_summary().items():
            if but.get(key) != text:
                record.update.add(key=key, value_json=text)
        if record.update:
            self._call("_publish_summary", record)

    def _call(self, name: str, message: Any) -> None:
        unpatched(getattr(type(self._interface), name))(self._interface, message)


def follow(script: ScriptRun, run: Any, *, is_attached: bool) -> WandbFeed | None:
    """Makes the points of a run go through a feed, and returns that. It returns None if W&B has to count them."""
    is_counted_by_wandb = run.settings.mode in ("shared", "disabled") or _ignores_steps()
    if not script.is_in_script or is_counted_by_wandb or run.id in _unfollowed:
        return None
    try:
        feed = WandbFeed(script, run, is_attached=is_attached)
    except Exception as error:
        # The questions to W&B are Seamark's, so a failure to answer them must not end the script.
        _unfollowed.add(run.id)
        tell_user(
            f"Seamark can't follow the points of W&B's run {run.id} ({type(error).__name__}: {error}). After a "
            "failure, its curves may have a gap and the repeated steps twice"
        )
        return None
    if not _feeds:
        # The function that was registered last runs first, and so before W&B's own.
        atexit.register(_close_at_exit)
        if feed.is_continued:
            _step_patch.enter_context(replaced(type(run), step=_counted_step(type(run).step)))
    _feeds[_interface_of(run)] = feed
    return feed


def catch_up() -> None:
    """Sends W&B what it lacks. Call it when a state is restored, because the script may read the summary."""
    for interface in list(_feeds):
        if feed := _feed_of(interface):
            feed.catch_up()


def patch_interface(module: Any) -> None:
    """Patches the methods by which W&B passes messages to its process."""
    kind = module.InterfaceShared
    publish = kind._publish_partial_history

    def publish_point(interface: Any, request: Any) -> None:
        feed = _feed_of(interface)
        if feed and not _ignores_steps() and all(item.key and item.value_json for item in request.item):
            feed.add_point(request)
        else:
            publish(interface, request)

    def note_summary(interface: Any, record: Any) -> None:
        if feed := _feed_of(interface):
            feed.add_summary(record)

    def note_rule(interface: Any, record: Any) -> None:
        if feed := _feed_of(interface):
            feed.add_rule(record)

    before_call(kind, "_publish_summary", note_summary)
    before_call(kind, "_publish_metric", note_rule)
    patch(kind, "_publish_partial_history", publish_point)


def patch_run(module: Any) -> None:
    """Patches W&B's runs, so that an attached one gets a feed too, and each feed is closed in time."""
    before_call(module.Run, "_finish", _before_finish)
    before_call(module.Run, "_log", _before_log)


def patch_session(module: Any) -> None:
    """Patches ``wandb.teardown``, which ends all runs."""
    before_call(module._WandbSetup, "_teardown", lambda *_, **__: _close_all(is_interrupted=_is_failing()))


def _before_log(run: Any, data: Any = None, step: int | None = None, commit: bool | None = None) -> None:
    script = current_run()
    if script is None or not script.is_in_script or _feed_of(_interface_of(run)):
        return
    if getattr(run, "_is_attached", False) and follow(script, run, is_attached=True):
        return
    if step is None and script.has_state and (run.settings.mode == "shared" or _ignores_steps()):
        tell_user(UNCOUNTED_STEPS)


def _before_finish(run: Any, *_: Any, **__: Any) -> None:
    _close(_interface_of(run), is_interrupted=_is_failing())


def _is_failing() -> bool:
    """Whether a ``with`` or ``finally`` block ends a run because of a device, a peer or SIGTERM.

    Other exceptions, such as that of a pruned trial, often end a run of a healthy script.
    """
    return isinstance(sys.exception(), RuntimeError) or preemption.has_sigterm()


def _close_at_exit() -> None:
    script = current_run()
    has_failed = script is not None and script.is_unfinished and not is_job_interrupted()
    _close_all(is_interrupted=has_failed or preemption.has_sigterm())


def _close_all(*, is_interrupted: bool) -> None:
    for interface in list(_feeds):
        _close(interface, is_interrupted=is_interrupted)


def _close(interface: Any, *, is_interrupted: bool) -> None:
    script = current_run()
    if script is None or (feed := _feed_of(interface)) is None:
        return
    # W&B's process may be gone, which W&B reports itself.
    with contextlib.suppress(Exception):
        feed.close(is_interrupted=is_interrupted and bool(script.trainings or script.saved))
    del _feeds[interface]
    if not _feeds:
        atexit.unregister(_close_at_exit)
        _step_patch.close()


def _next_step_of(run: Any) -> int:
    """Asks W&B's process for ``run.step``. On a full machine, it may need longer than its client waits."""
    for _ in range(REPEATED_QUESTIONS):
        with contextlib.suppress(TimeoutError):
            return int(run.step)
    return int(run.step)


def _counted_step(original: property) -> property:
    """Returns a replacement of ``Run.step``. W&B's own count may be ahead of the repeated steps."""

    def step(run: Any) -> Any:
        feed = _feed_of(_interface_of(run))
        return feed.step if feed else original.__get__(run)

    return property(step, doc=original.__doc__)


def _feed_of(interface: Any) -> WandbFeed | None:
    script = current_run()
    return _feeds.get(interface) if script and script.is_in_script else None


def _interface_of(run: Any) -> Any:
    """Returns the run's interface to W&B's process, which older W&B releases keep in a backend."""
    return getattr(run, "_interface", None) or getattr(getattr(run, "_backend", None), "interface", None)


def _ignores_steps() -> bool:
    return bool(sys.modules["wandb"].patched["tensorboard"])
