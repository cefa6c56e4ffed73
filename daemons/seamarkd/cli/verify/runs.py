"""Runs the script of ``seamark verify`` once, by ``seamark run --standalone``, and collects what the ranks record."""

from __future__ import annotations

import ctypes
import getpass
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import click
from msgspec.structs import replace

from seamark._base.environment import VERIFY_SEED
from seamark._base.job_settings import ACCEPT_DIFFERENCE
from seamark._verifying.records import Kill, ProbePlan, RunFiles, Stop, Trace
from seamarkd.cli.run.follower import LOG_TAIL
from seamarkd.cli.terminal import can_redraw
from seamarkd.cli.verify.scratch import Scratch
from seamarkd.common.counts import counted
from seamarkd.config.directories import run_directory
from seamarkd.exit_codes import CONFIGURATION, FAILED
from seamarkd.remote.errors import CommandError
from seamarkd.views.text import printable

CACHES = {
    "HF_HOME": "~/.cache/huggingface",
    "HF_HUB_CACHE": "",
    "HF_DATASETS_CACHE": "",
    "TORCH_HOME": "~/.cache/torch",
    "TORCH_EXTENSIONS_DIR": "~/.cache/torch_extensions",
    "NUMBA_CACHE_DIR": "~/.cache/numba",
    "TRITON_CACHE_DIR": "~/.triton/cache",
    "CUDA_CACHE_PATH": "~/.nv/ComputeCache",
}
"""Library caches that the script may write to, as a map from environment variable to default location."""
PR_SET_PDEATHSIG = 1
POLL = 0.02
PRINT_INTERVAL = 10.0
LOG_LINES = 15
CRASH = re.compile("Traceback|terminate called|Fatal Python error")


class FoundOutputs(Exception):
    """Raised when the script writes to existing user files. All runs must be repeated with ``paths`` hidden."""

    def __init__(self, paths: set[Path]) -> None:
        self.paths = paths


class Runs:
    """Launches the runs of one verification. All runs use the same paths, because paths may appear in results.

    Args:
        home: the directory for the runs' files and logs.
        options: the options to pass to ``seamark run``.
        command: the script and its arguments.
        step_timeout: seconds that a run may take for one step.
    """

    def __init__(
        self,
        home: Path,
        scratch: Scratch,
        plan: ProbePlan,
        options: Sequence[str],
        command: Sequence[str],
        step_timeout: float,
    ) -> None:
        self._home, self._scratch, self._options, self._command = home, scratch, options, command
        self._step_timeout = step_timeout
        self.notes: dict[str, None] = {}
        """The distinct warnings of all runs, in order."""
        self.failure: list[str] = []
        """Why the last run has failed; empty if it has not."""
        self.code = FAILED
        """The exit code to report for ``failure``."""
        self._env = {"WANDB_MODE": "disabled", **os.environ, "PWD": str(scratch.inside(scratch.cwd))}
        self._env |= {"TMPDIR": str(home / "tmp"), "XDG_STATE_HOME": str(home / "state")}
        # A standby process would make the script's imports before the guard is in place.
        self._env["SEAMARK_SPARE_MEGABYTES"] = "0"
        self._env[VERIFY_SEED] = home.name
        # The resume from a snapshot is what is being tested, so a difference must not be cured by a fall.
        self._env[ACCEPT_DIFFERENCE.name] = "1"
        inductor = f"{tempfile.gettempdir()}/torchinductor_{_user()}"
        writable: list[str | Path] = [*plan.writable, home, run_directory()]
        for name, usual in {**CACHES, "TORCHINDUCTOR_CACHE_DIR": inductor}.items():
            usual = usual.replace("~/.cache", os.environ.get("XDG_CACHE_HOME") or "~/.cache")
            if place := os.path.expanduser(os.environ.get(name) or usual):
                self._env[name] = os.path.abspath(place if os.path.isdir(place) else home / "caches" / name)
                writable.append(self._env[name])
        self._plan = replace(plan, writable=[os.path.realpath(place) for place in writable])

    def run(self, name: str, title: str, kills: Sequence[Kill] = (), reference: str = "") -> Trace:
        """Runs the script once and returns its trace. ``reference`` names an earlier run to compare with.

        A run that is its own reference repeats steps after each kill, because it can find only those again.

        Raises:
            FoundOutputs: the script writes where the user has files.
            CommandError: the script writes to or resumes from a path outside the scratch directory.
        """
        files = RunFiles(self._home / name)
        self.remove_files(files.directory)
        for directory in (files.directory, self._home / "tmp"):
            directory.mkdir()
        self._scratch.build()
        plan = replace(self._plan, kills=list(kills), reference=str(self._home / reference))
        files.put("plan", replace(plan, repeats_steps=reference == name))
        command = [sys.executable, "-P", "-m", "seamarkd.cli", "run", *self._options, "--standalone", "--name", name]
        command += ["--log-dir", str(files.directory / "logs"), "--shutdown-timeout", "0", "--quiet"]
        command += ["--max-restarts", "10" if kills else "0"]
        if self._plan.is_command:
            command += ["--", sys.executable, "-P"]
        command += ["-m", "seamark._verifying", str(files.directory)]
        with (files.directory / "terminal.log").open("w+", errors="replace") as terminal:
            job = subprocess.Popen(
                [*command, *self._command],
                cwd=self._env["PWD"],
                env=self._env,
                stdin=subprocess.DEVNULL,
                stdout=terminal,
                stderr=terminal,
                start_new_session=True,
                # The job must not outlive this command.
                preexec_fn=lambda: ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGTERM),
            )
            try:
                in_time = self._follow(job, files, title)
            finally:
                job.terminate()
                job.wait()
            terminal.seek(0)
            lines = terminal.read().splitlines()
        trace = files.trace()
        self._check_files(trace.stop)
        self.notes |= dict.fromkeys(line for line in lines if line.startswith("note: "))
        self.failure, self.code = [], FAILED
        if not in_time:
            self.failure = [f"no optimizer has made a step for {self._step_timeout:g} s (--step-timeout)", *_log(files)]
        elif trace.stop and trace.stop.why == "fault":
            self.failure = ["the script has had a failure of its own, and was restarted", *_log(files)]
        elif job.returncode and (trace.stop is None or trace.stop.why == "end"):
            begin = next((at for at, line in enumerate(lines) if line.startswith((LOG_TAIL, f"job {name} "))), 0)
            # The lines after the result are about saves in the scratch directory.
            end = next((at + 1 for at, line in enumerate(lines) if line.startswith(f"job {name} ")), None)
            # Two hints would mislead: the user has not set --max-restarts, and ``seamark why`` does not know this job.
            ending = (line.replace(", and --max-restarts 0 allows no restart", "") for line in lines[begin:end])
            self.failure = [line for line in ending if not line.startswith("what failed")]
            # The verdict begins with the job's result, which the terminal has after the log.
            self.failure.sort(key=lambda line: not line.startswith(f"job {name} "))
            self.failure = self.failure or [f"seamark run has ended with {job.returncode}"]
            self.code = max(job.returncode, FAILED)
        return trace

    def _follow(self, job: subprocess.Popen[bytes], files: RunFiles, title: str) -> bool:
        """Shows the progress until the job has ended or has to be stopped; False if it takes too long for a step."""
        is_terminal = can_redraw()
        began = step_at = time.monotonic()
        step, shown, shown_at = 0, "", began - PRINT_INTERVAL
        try:
            while job.poll() is None and (files.get("stop", Stop) or Stop("end")).why == "end":
                now = time.monotonic()
                if (newest := files.get("progress", int) or 0) != step:
                    step, step_at = newest, now
                if now - step_at > self._step_timeout:
                    return False
                line = f"{title}: {counted(step, 'step') if step else 'starting'}, {now - began:.0f} s"
                if line != shown and (is_terminal or now - shown_at >= PRINT_INTERVAL):
                    click.echo(f"\r\x1b[K{line}" if is_terminal else line, err=True, nl=not is_terminal)  # noqa: TID251
                    shown, shown_at = line, now
                with suppress(subprocess.TimeoutExpired):
                    job.wait(POLL)
        finally:
            click.echo("\r\x1b[K" if is_terminal else "", err=True, nl=False)  # noqa: TID251
        return True

    def _check_files(self, stop: Stop | None) -> None:
        refused = stop if stop and stop.why in ("write", "resume") else None
        if outputs := self._scratch.output_for(refused.path) if refused else self._scratch.overlooked():
            raise FoundOutputs(outputs)
        if refused:
            does, option = ("writes to", "--writable") if refused.why == "write" else ("continues from", "--input")
            path = printable(refused.path.removeprefix(str(self._scratch.root)))
            raise CommandError(
                f"the script {does} {path}, which is not in the scratch directory. Nothing was changed there. Give the "
                f"script a relative path for its outputs, or allow this with {option} PATH",
                CONFIGURATION,
            )

    def remove_files(self, *more: Path) -> None:
        """Removes what the script has written. The logs stay."""
        for directory in (self._scratch.root, self._home / "tmp", self._home / "state", *more):
            shutil.rmtree(directory, ignore_errors=True)


def _log(files: RunFiles) -> list[str]:
    """The last lines of the first log that shows a crash, or else of the first log."""
    logs = [path.read_text(errors="replace") for path in sorted(files.directory.glob("logs/rank_*.log"))]
    text = next((log for log in logs if CRASH.search(log)), "".join(logs[:1]))
    return [f"  {line}" for line in text.splitlines()[-LOG_LINES:]]


def _user() -> str:
    with suppress(KeyError, OSError):
        return getpass.getuser()
    return f"uid_{os.getuid()}"
