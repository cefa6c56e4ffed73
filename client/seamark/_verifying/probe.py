"""Records each step of each optimizer in a rank, and kills the rank when the plan says so.

The script's own step number is unknown. So after each restart, the probe finds the current state in the reference run,
and counts on from that step.
"""

from __future__ import annotations

import inspect
import os
import signal
import threading
import time
import weakref
from collections.abc import Callable
from pathlib import Path
from typing import Any, Literal

import psutil
import torch
import torch.distributed as dist
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

from seamark._base.environment import AUTO_RESUME
from seamark._base.patching import after_call, before_call, patch
from seamark._torch.hooks import never_compiled
from seamark._torch.whole_graphs import UncompiledHook
from seamark._verifying.comparison import locate
from seamark._verifying.guard import FileGuard
from seamark._verifying.objects import Objects, gradients_of
from seamark._verifying.output_files import written_files
from seamark._verifying.records import Kill, Moment, ProbePlan, RunFiles, Step, Stop, Values
from seamark._worker.calls.call import Call
from seamark.inprocess.call_wrapper import CallWrapper

MEETING = 5.0
"""Seconds that a rank waits for the others. The stages of a pipeline can't all be at the same point."""
REPEATED = 3
"""The finished steps that each kill repeats, with ``ProbePlan.repeats_steps``."""


class Probe:
    """The hooks that record optimizer steps and inject the planned kills in one process."""

    def __init__(self, plan: ProbePlan, files: RunFiles, guard: FileGuard) -> None:
        self._plan, self._files, self._guard = plan, files, guard
        self._pid = 0
        if not plan.is_command:
            self._become_rank(int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"]))
        self._objects = Objects()
        self._call: Call | None = None
        self._tracked: Callable[[], Any] = lambda: None
        """Returns the current ``TrainingState``, or None if Seamark does not track the script's objects."""
        self._checker: Callable[[], Any] = lambda: None
        """Returns the current ``ResumeChecker``, or None if Seamark does not check the script's resumes."""
        self._kills_before_check = 0
        self._attempt: object = ()
        """Identifies the current attempt. It changes with each call of a wrapped function."""
        self._step = 0
        """The number of the present or next step."""
        self._is_located = True
        self._kills = self._restarts = 0
        """The numbers of kills and restarts before this attempt."""
        self._next_kill: Kill | None = None
        self._open: list[Values] = []
        """A stack of the states before the optimizer steps in progress, as one optimizer may wrap another."""
        register_optimizer_step_pre_hook(UncompiledHook(lambda optimizer, *_: self._before_step(optimizer)))
        after_step = UncompiledHook(lambda optimizer, *_: self._after_step(optimizer), is_post_hook=True)
        register_optimizer_step_post_hook(after_step)
        after_call(Call, "__init__", lambda call: setattr(self, "_call", call))
        before_call(torch.autograd, "backward", never_compiled(lambda *_, **__: self._reach("backward")))
        before_call(torch, "save", self._before_save)
        after_call(Optimizer, "load_state_dict", lambda optimizer: guard.before_resume() if optimizer.state else None)
        self._adjust_arguments(CallWrapper, "live", then=self._follow)

    def _become_rank(self, rank: int, ranks: int) -> None:
        self._pid, self._rank, self._ranks = os.getpid(), rank, ranks
        self._files.put("world-size", ranks)

    def _before_save(self, obj: object, f: object, *_: object, **__: object) -> None:
        if isinstance(f, str | os.PathLike):
            self._guard.before_write(f)

    def watch_tracked(self) -> None:
        """Also records the state tracked by ``seamark.track`` and ``--auto-resume``. Call it once they are imported."""
        from seamark._engine.training_run import TrainingRun
        from seamark._engine.trainings import OpenTraining
        from seamark._state.tracked_state import TrackedState

        self._adjust_arguments(TrainingRun, "restore")
        before_call(OpenTraining, "__init__", self._before_opening)
        after_call(TrackedState, "begin_loop", self._follow)

    def watch_checks(self) -> None:
        """Also records the verdict on each resume. Call it once the check is imported."""
        from seamark._engine.resume_check import check
        from seamark._engine.resume_check.check import ResumeChecker

        after_call(ResumeChecker, "__init__", self._follow_check)
        before_call(check, "report_verdict", lambda verdict: self._files.add_verdict(self._kills_before_check, verdict))

    def _follow_check(self, checker: object) -> None:
        self._checker, self._kills_before_check = weakref.ref(checker), len(self._files.kills())
        self._files.put("is-checked", True)

    def watch_deepspeed(self) -> None:
        """Counts each update of a DeepSpeed engine as one step. Call it when DeepSpeed is imported."""
        from seamark._auto.deepspeed.engine import around_updates

        around_updates(self._before_step, self._after_step)

    def _before_opening(self, training: object, place: object, directory: str, **_: object) -> None:
        if directory:
            self._guard.before_write(directory)

    def _adjust_arguments(self, owner: Any, name: str, then: Callable[[Any], None] = lambda _: None) -> None:
        """Patches a method that starts a run, to guard its directory and to snapshot every step if there are kills.

        ``then`` is called with the method's result.
        """
        original = getattr(owner, name)

        def adjusted(*args: Any, **kwargs: Any) -> Any:
            given = inspect.signature(original).bind(*args, **kwargs)
            if directory := given.arguments.get("directory"):
                self._guard.before_write(directory)
            if self._plan.kills:
                # Otherwise the step that a kill returns to would depend on the speed of this host. The run without
                # kills keeps the script's limit, so it tells the user if snapshots are left out.
                given.arguments["max_overhead"] = None
            then(made := original(*given.args, **given.kwargs))
            return made

        patch(owner, name, adjusted)

    def _follow(self, training: Any) -> None:
        self._tracked = weakref.ref(training.state)

    def _is_rank(self) -> bool:
        """Whether this is the rank's own process, and no child. Also notices that the script was restarted."""
        if os.getpid() != self._pid:
            return False
        call = self._call
        if (attempt := (call and weakref.ref(call), getattr(call, "iteration", None))) != self._attempt:
            kills, restarts = len(self._files.kills()), call.restarts if call else 0
            # The next training of a script is another call, but no restart: its steps count on.
            self._is_located &= kills == self._kills and restarts <= self._restarts
            self._attempt, self._open, self._kills, self._restarts = attempt, [], kills, restarts
            self._next_kill = next(iter(self._plan.kills[self._kills :]), None)
            if restarts and not self._kills:
                self._stop(Stop("fault"))
        return True

    def _before_step(self, optimizer: Optimizer) -> None:
        if not self._pid:
            self._become_rank(*((dist.get_rank(), dist.get_world_size()) if dist.is_initialized() else (0, 1)))
        if not self._is_rank():
            return
        if not self._open:
            if self._is_located and self._step >= self._plan.steps:
                if checker := self._checker():
                    checker.wait_for_vote()
                self._meet("end", MEETING)
                self._finish("limit")
                threading.Event().wait()
            self._reach("update")
        self._open.append(self._objects.before_step(optimizer, self._tracked()))

    def _after_step(self, optimizer: Optimizer) -> None:
        if not self._is_rank() or not self._open:
            return
        before = self._open.pop()
        if self._open:
            self._open[-1] |= before
            return
        after = self._objects.after_step(optimizer, self._tracked())
        if all(before.get(name) == value for name, value in after.items() if value.kind == "parameter"):
            # This is no step of the training. torch.distributed.checkpoint makes one to get an optimizer's state.
            return
        if not self._is_located:
            reference = RunFiles(Path(self._plan.reference)).steps(self._rank)
            self._step, self._is_located = locate(before, reference, self._plan.kills[self._kills - 1].step), True
        name = type(optimizer).__name__
        self._files.add(self._rank, Step(self._step, self._kills, before, after, gradients_of(optimizer), name))
        if self._kills and not self._step:
            self._stop(Stop("again"))
        self._step += 1
        self._files.put("progress", self._step)
        is_near_kill = self._next_kill is not None and self._step + REPEATED > self._next_kill.step
        if self._plan.repeats_steps and is_near_kill and (checker := self._checker()):
            checker.hold_snapshot()

    def _reach(self, moment: Moment) -> None:
        """Kills this rank if a planned kill is due. In a step without a backward pass, the kill is at the update."""
        kill = self._next_kill if self._is_rank() and self._is_located else None
        if kill is None or self._step < kill.step or moment not in (kill.moment, "update"):
            return
        self._next_kill = None
        # With all ranks at the same point, each verification of a script has the same result.
        self._meet(f"kill-{kill.step}", MEETING, then=lambda: self._die(kill))
        _wait_until(lambda: self._call is not None and self._call.is_given_up, MEETING)

    def _die(self, kill: Kill) -> None:
        if self._rank not in kill.ranks:
            return
        try:
            self._files.put(f"killed-{kill.step}-{self._rank}", True)
            # Without a wrapper, the first death ends the other ranks, perhaps before they have noted their own.
            _wait_until(lambda: kill in self._files.kills(), MEETING)
        finally:
            os.kill(self._pid, signal.SIGKILL)

    def _meet(self, place: str, seconds: float, then: Callable[[], None] = lambda: None) -> bool:
        """Waits at the barrier named ``place``, and returns whether all ranks arrived within ``seconds``.

        ``then`` is called even if a failure interrupts the wait.
        """
        try:
            self._files.put(f"at-{place}-{self._rank}", [file.path for file in psutil.Process().open_files()])
            paths = [self._files.directory / f"at-{place}-{rank}" for rank in range(self._ranks)]
            return _wait_until(lambda: all(path.exists() for path in paths), seconds)
        finally:
            then()

    def _finish(self, why: Literal["limit", "end"]) -> None:
        """Digests the script's output files and stops the run. Only the first rank that calls it does so."""
        try:
            (self._files.directory / "finishing").touch(exist_ok=False)
        except FileExistsError:
            return
        are_open = {path for rank in range(self._ranks) for path in self._files.get(f"at-end-{rank}", list[str]) or ()}
        found = written_files(self._plan.work, self._plan.cwd, are_open, with_tables=AUTO_RESUME in os.environ)
        self._files.stop(Stop(why, files=found))

    def _stop(self, stop: Stop) -> None:
        """Requests the end of the run, and blocks until ``seamark verify`` ends the job."""
        self._files.stop(stop)
        threading.Event().wait()

    def script_has_ended(self) -> None:
        """Records that the script ended without an error. Once it has on all ranks, the output files are digested."""
        if os.getpid() == self._pid and self._meet("end", 0.0):
            self._finish("end")


def _wait_until(condition: Callable[[], bool], seconds: float) -> bool:
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() >= deadline:
            return False
        time.sleep(0.005)
    return True
