"""``seamark verify``: runs a script without and with kills, and says whether the results are equal."""

from __future__ import annotations

import copy
import os
import signal
import sys
import tempfile
from pathlib import Path
from typing import Any

import click

from seamark._base.environment import CHECKPOINT_DIR
from seamark._base.shortening import listed
from seamark._verifying.comparison import FEWEST_STEPS, Tolerance, lengths, plan_kills, tolerance_of
from seamark._verifying.guard import has_landlock
from seamark._verifying.records import ProbePlan
from seamarkd.cli.options import UserPath
from seamarkd.cli.run.command import run
from seamarkd.cli.run.launchers import is_program, refuse_options_for_ranks
from seamarkd.cli.run.torchrun_options import given_options
from seamarkd.cli.verify.report import NAMES_SHOWN, judge, kill_lines, with_checks
from seamarkd.cli.verify.runs import FoundOutputs, Runs
from seamarkd.cli.verify.scratch import Scratch
from seamarkd.common.counts import counted
from seamarkd.exit_codes import CONFIGURATION, FAILED, SUCCEEDED, TERMINATED
from seamarkd.remote.errors import CommandError
from seamarkd.runtime.echo import echo

REPLACED = (
    "script", "arguments", "checkpoint_dir", "resume_step", "copies", "copy_outputs", "included_outputs",
    "excluded_outputs", "keep_compile_cache", "keep_finished", "skip_if_finished", "resume_from",
)  # fmt: skip
"""Parameters of ``seamark run`` that are not passed on. Others are overridden by the options of each run."""
PATHS: dict[str, Any] = {"multiple": True, "metavar": "PATH", "type": UserPath(exists=True)}


class WithOptionsOfRun(click.Command):
    """A click command that also accepts all options of ``seamark run``, and records them for forwarding."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        for param in map(copy.copy, run.params):
            if isinstance(param, click.Option):
                param.hidden = param.name not in ("nproc_per_node", "module", "auto_resume")
            self.params.append(param)

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        given, _, _ = self.make_parser(ctx).parse_args(list(args))
        words = ctx.meta[__name__] = []
        for param in run.params:
            if isinstance(param, click.Option) and param.name in given and param.name not in REPLACED:
                value, name = given[param.name], param.opts[-1]
                if param.is_flag:
                    words.append(name if value else param.secondary_opts[0])
                else:
                    words += [f"{name}={item}" for item in (value if param.multiple else [value])]
        return super().parse_args(ctx, args)


@click.command(cls=WithOptionsOfRun, context_settings=run.context_settings)
@click.option(
    "--steps",
    type=click.IntRange(min=FEWEST_STEPS),
    default=40,
    show_default=True,
    help="Stop each run after this many optimizer steps. The script has to save in the first half, unless it uses "
    "seamark.track, call.live or --auto-resume.",
)
@click.option(
    "--step-timeout",
    type=click.FloatRange(min=0.1),
    default=600.0,
    show_default=True,
    metavar="SECONDS",
    help="Fail if no optimizer step happens within this time.",
)
@click.option("--output", "outputs", **PATHS, help="Begin each run without this file, or with this directory empty.")
@click.option("--input", "inputs", **PATHS, help="Keep this readable, although it is in a directory of outputs.")
@click.option("--writable", **PATHS, help="Let the script write there, for example to a cache.")
@click.option(
    "--without-landlock",
    is_flag=True,
    help="Also run on a kernel that can't keep compiled code and other programs from writing to your files.",
)
def verify(
    steps: int,
    step_timeout: float,
    outputs: tuple[str, ...],
    inputs: tuple[str, ...],
    writable: tuple[str, ...],
    without_landlock: bool,
    script: str | None,
    arguments: tuple[str, ...],
    **run_options: Any,
) -> int:
    """Tests whether SCRIPT, or a command, really survives a failure.

    It runs the script for a few optimizer steps, and then again while it kills rank 0, another rank, and all ranks. It
    compares parameters, buffers, optimizers, learning rates, tracked objects and output files, and names the first
    that differs.

    \b
    Write "verify" in the place of "run". The options of seamark run work here too:
      seamark verify --nproc-per-node 2 train.py --lr 0.01
      seamark verify --nproc-per-node 2 -m mypackage.train
      seamark verify --nproc-per-node 2 --auto-resume finetune.py
      seamark verify --auto-resume --writable data -- yolo train model=yolo11n.yaml data=data/boxes.yaml

    \b
    A script that saves every 100 steps needs twice as many:
      seamark verify --nproc-per-node 2 --steps 200 train.py

    \b
    A script that reads data/train.bin and also writes into data/:
      seamark verify --input data/train.bin train.py

    The runs are on this host, in a scratch directory in TMPDIR. They read your files by the same relative paths, but
    neither continue nor overwrite your checkpoints. The exit code is 0 only if all is equal, and 1 if something differs
    or the test was inconclusive. docs/train/verify.md explains the results.
    """
    if script is None:
        raise click.UsageError("which SCRIPT? seamark verify --help has examples")
    is_command = not run_options["module"] and not given_options().no_python and is_program(script)
    _check_options(script, run_options, is_command=is_command)
    if not without_landlock and not has_landlock():
        raise CommandError(
            "this kernel can't keep compiled code from writing to your files (Landlock, Linux 5.19). With "
            "--without-landlock, only the writes of Python and torch.save are checked",
            CONFIGURATION,
        )
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(TERMINATED))
    home, cwd = Path(tempfile.mkdtemp(prefix="seamark-verify-")).resolve(), Path.cwd()
    copied = None if run_options["module"] or is_command else Path(os.path.abspath(script))
    scratch = Scratch(home / "files", cwd, _absolute(outputs), _absolute(inputs + writable), copied)
    options: list[str] = [*click.get_current_context().meta[__name__], "--no-copy-outputs", "--no-keep-finished"]
    options.append("--no-keep-compile-cache")
    if run_options["checkpoint_dir"] or os.environ.get(CHECKPOINT_DIR):
        options.append(f"--checkpoint-dir={scratch.root}/checkpoint-dir")
    real_inputs = [os.path.realpath(path) for path in inputs]
    plan = ProbePlan(
        steps,
        run_options["module"],
        str(scratch.root),
        str(scratch.inside(cwd)),
        list(writable),
        real_inputs,
        is_command=is_command,
    )
    runs = Runs(
        home, scratch, plan, options, [str(scratch.inside(copied) if copied else script), *arguments], step_timeout
    )
    code = None
    try:
        while code is None:
            try:
                code = _verify(runs, scratch)
            except FoundOutputs as found:
                scratch.outputs |= found.paths
                _print(
                    f"the script uses {_names(found.paths)} for its outputs: existing content is hidden from each run"
                )
    finally:
        runs.remove_files(home / "caches", *([] if code else [home]))
    if code:
        _print(f"The logs of the runs are in {home}")
    return code


def _check_options(script: str, run_options: dict[str, Any], *, is_command: bool) -> None:
    if is_command:
        refuse_options_for_ranks(script)
    elif not run_options["module"] and not Path(script).is_file() and not given_options().no_python:
        raise click.UsageError(f"{script}: no such script (current directory: {Path.cwd()}); use -m for a module")
    refused = {
        "--attach: verify starts jobs of its own": run_options["attach"],
        "--detach: verify waits for its jobs": run_options["detach"],
        "--nnodes: verify runs on this host alone": run_options["nnodes"][0] > 1,
        "--no-python: verify has to run the script in Python": given_options().no_python,
        "--independent: verify compares ranks that train together": run_options["independent"],
        "--restart-policy min-healthy: fewer ranks compute a different result": run_options["policy"] == "min-healthy",
    }
    for why, is_given in refused.items():
        if is_given:
            raise click.UsageError(f"remove {why}")


def _verify(runs: Runs, scratch: Scratch) -> int:
    reference = runs.run("undisturbed", "run without kills")
    steps = min(lengths(reference).values(), default=0)
    if runs.failure:
        return _without_result(runs, scratch)
    if steps < FEWEST_STEPS:
        cure = (
            f"The kills need {FEWEST_STEPS}: let the script train for longer."
            if steps
            else "The ranks themselves have to train, with a torch.optim.Optimizer. If the script has found a finished "
            "run, name its files with --output PATH."
        )
        _print(*runs.notes, f"NOT SHOWN: the script has ended after {counted(steps, 'optimizer step')}.", cure)
        return FAILED
    kills = plan_kills(steps, reference.world_size)
    killed = runs.run("killed", "run with kills", kills, "undisturbed")
    failure = runs.failure
    tolerance = Tolerance()
    verdict = judge(reference, killed, kills, failure, tolerance)
    if verdict.may_be_chance:
        second = runs.run("undisturbed-again", "something differs; second run without kills")
        if runs.failure:
            return _without_result(runs, scratch)
        tolerance = tolerance_of(reference, second)
        verdict = judge(reference, killed, kills, failure, tolerance)
    if tolerance.of_tensors and reference.is_checked:
        checked = runs.run("checked", "the script is not deterministic; run that checks each resume", kills, "checked")
        verdict = with_checks(verdict, checked, runs.failure)
    _print(*runs.notes, *kill_lines(killed, verdict), *verdict.lines)
    return SUCCEEDED if verdict.is_equal else FAILED


def _without_result(runs: Runs, scratch: Scratch) -> int:
    _print(*runs.notes, "FAILED without any kill:", *runs.failure)
    if scratch.outputs and runs.code == FAILED:
        _print(f"If the script reads from {_names(scratch.outputs)}, name these files with --input PATH.")
    if any("Permission denied" in line for line in runs.failure):
        _print("The script can't write to your files. Name its outputs with --output PATH, or a cache with --writable.")
    return runs.code


def _absolute(paths: tuple[str, ...]) -> set[Path]:
    return {Path(os.path.abspath(path)) for path in paths}


def _names(paths: set[Path]) -> str:
    return listed(sorted(map(os.path.relpath, paths)), NAMES_SHOWN)


def _print(*lines: str) -> None:
    for line in lines:
        echo(line)
