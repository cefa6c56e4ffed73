"""``seamark checkpoints``: reads and deletes what runs have saved, without daemons or the script."""

from __future__ import annotations

import contextlib
import importlib.util
import itertools
import json
import math
import os
import re
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import click
from rich.console import Console
from rich.filesize import decimal
from rich.table import Table
from rich.text import Text

from seamark._auto.record import directory, finished
from seamark._auto.record.events import TrainingStarted, only, read_events
from seamark._base import urls
from seamark._base.shortening import listed
from seamark._checkpoint_files.marks import CheckpointError
from seamark._objects.saves import ABANDONED
from seamarkd.cli import stored_runs
from seamarkd.cli.options import LocalPath, PathOrBucket
from seamarkd.cli.terminal import can_redraw
from seamarkd.common.counts import counted
from seamarkd.exit_codes import CONFIGURATION, FAILED, SUCCEEDED
from seamarkd.remote.errors import CommandError
from seamarkd.runtime.echo import echo
from seamarkd.views.text import duration, printable, printable_json

# The modules that read states are imported in the commands, because they need torch, and --help does not.
if TYPE_CHECKING:
    from seamark._storage.catalog import SavedStep

LINE_EVERY = 10.0


@click.group()
def checkpoints() -> None:
    """Lists the runs in a directory or a bucket, exports their weights, downloads their files, and deletes them.

    \b
    Examples:
      seamark checkpoints list s3://bucket/run
      seamark checkpoints list --verify .             also reads all data, and compares its checksums
      seamark checkpoints export s3://bucket/run model/      safetensors, as from_pretrained reads them
      seamark checkpoints export --step 1200 . weights.pt    a state_dict for torch.load
      seamark checkpoints download s3://bucket/run files/    the files that the script has written
      seamark checkpoints delete s3://bucket/run             a finished run

    To go back to a step, or to start a new run from one, see --resume-step and --resume-from of seamark run
    (docs/guide/changes.md).
    """


@checkpoints.command("list")
@click.argument("location", type=PathOrBucket(), default=".")
@click.option("--verify", "verifies", is_flag=True, help="Read all data. The exit code is 1 if any is damaged.")
@click.option("--json", "as_json", is_flag=True, help="Print the steps as JSON.")
def list_steps(location: str, verifies: bool, as_json: bool) -> int:
    """Shows the runs in LOCATION, with their parents, and the size, age and recorded loss of each saved step."""
    with _explained():
        steps = _steps_in(location)
        places = dict.fromkeys(
            [*stored_runs.runs_in(location), *(stored_runs.run_of(each.directory) for each in steps)]
        )
        runs = {place: stored_runs.read_run(place) for place in places if place}
        damages = {saved: _damage_of(saved) for saved in steps if verifies and saved.is_complete}
        problems = [*filter(None, damages.values()), *(text for run in runs.values() for text in run.damaged_lists)]
        if verifies:
            problems += _without_complete_step(steps)
            problems += itertools.chain.from_iterable(map(_damage_of_outputs, runs.values()))
    if as_json:
        rows = [saved._asdict() | ({"damage": damages[saved]} if saved in damages else {}) for saved in steps]
        for row in rows:
            row["is_finished"] = (run := runs.get(stored_runs.run_of(row["directory"]))) is not None and run.is_finished
            row["parent"] = {"run": run.parent.run, "step": run.parent.step} if run and run.parent else None
            # JSON has no NaN.
            if isinstance(loss := row["loss"], float) and not math.isfinite(loss):
                row["loss"] = str(loss)
        click.echo(printable_json(json.dumps(rows, indent=2)))  # noqa: TID251
    elif not steps and not any(run.is_finished for run in runs.values()):
        echo(_nothing_in(location))
    for training, own in itertools.groupby([] if as_json else steps, lambda saved: saved.directory):
        table = Table("step", "size", "age", "kind", "state", "loss", box=None, padding=(0, 0, 0, 2))
        for saved in own:
            kind = ("emergency" if saved.is_emergency else "checkpoint") + (", pinned" if saved.is_pinned else "")
            of_run = runs.get(stored_runs.run_of(training))
            kind += ", only for export" * bool(of_run and (os.path.basename(training), saved.step) in of_run.dead_ends)
            state = "DAMAGED" if damages.get(saved) else "verified" if saved in damages else "complete"
            age = duration(max(0.0, time.time() - saved.saved_at))
            state = state if saved.is_complete else "incomplete"
            loss = "" if saved.loss is None else f"{saved.loss:.5g} in step {saved.loss_step}"
            table.add_row(str(saved.step), decimal(saved.size), age, kind, state, loss)
        Console().print(Text(printable(urls.relative(training) + _script_of(training)), "bold"), soft_wrap=True)
        Console().print(table)
    for run in [] if as_json else runs.values():
        files = f"{counted(len(run.files), 'stored file')} of {decimal(sum(each.size for each in run.files))}"
        if run.is_finished or run.outputs:
            state = "has finished" if run.is_finished else "has not finished"
            echo(f"{urls.relative(run.directory)} {state}" + f", and has {files}" * bool(run.outputs))
        if parent := run.parent:
            start = f"has started from step {parent.step} of {urls.relative(parent.run)}"
            echo(f"{urls.relative(run.directory)} {start}")
    for problem in problems:
        echo(f"seamark: {problem}", err=True)
    return FAILED if problems else SUCCEEDED


@checkpoints.command()
@click.argument("location", type=PathOrBucket())
@click.argument("output", type=LocalPath(path_type=Path))
@click.option("--step", type=click.IntRange(min=0), help="Default: the newest complete one.")
@click.option("--model", "name", help="The script's name for the model, if it has several.")
@click.option(
    "--shard-megabytes",
    type=click.IntRange(min=1),
    default=2_000,
    show_default=True,
    help="The size of each safetensors file in an OUTPUT directory. The export needs about this much memory.",
)
def export(location: str, output: Path, step: int | None, name: str | None, shard_megabytes: int) -> int:
    """Exports the full weights of a model saved in LOCATION.

    OUTPUT is a directory for from_pretrained of transformers or PEFT, or a .safetensors or .pt file for the model's
    state_dict. The ranks' shards are merged. No existing file is replaced.
    """
    from seamark._storage import export as exporting
    from seamark._storage.export_plan import STATE_DICTS, plan_export
    from seamark._storage.step_contents import StepContents

    if output.suffix not in STATE_DICTS and importlib.util.find_spec("safetensors") is None:
        raise CommandError(
            "this format needs a package: pip install safetensors, or export to a .pt file", CONFIGURATION
        )
    with _explained():
        saved = _chosen(_steps_in(location), location, step)
        echo(f"reading step {saved.step} of {urls.relative(saved.directory)}", err=True)
        names = exporting.models_in(contents := StepContents(saved))
        if not names:
            raise CheckpointError("this step has no model that Seamark knows: read its file with torch.load")
        if name not in names and (name or len(names) > 1):
            raise click.UsageError(printable(f"choose a model with --model: {', '.join(names)}"))
        model = exporting.SavedModel(contents, name or names[0])
        shard_bytes = shard_megabytes * 10**6
        plan = plan_export(model.outline, output, shard_bytes)
        size = sum(model.weights[name].size for name in plan.names)
        with _progress("exporting", size) as advance:
            exporting.export(model, plan, shard_bytes, advance)
    for warning in sorted({*model.warnings, *plan.warnings}):
        echo(f"warning: {warning}", err=True)
    echo(f"{output}: {len(plan.names)} tensors of step {saved.step}, {decimal(size)}")
    return SUCCEEDED


@checkpoints.command()
@click.argument("location", type=PathOrBucket())
@click.argument("output", type=LocalPath(path_type=Path))
def download(location: str, output: Path) -> int:
    """Copies the files that the run in LOCATION has written to the directory OUTPUT.

    These are the outputs of the finished run, or else of its latest checkpoint (docs/train/outputs.md). No existing
    file is replaced. The exit code is 1 if a file is left out.
    """
    with _explained():
        run = stored_runs.read_run(_only_run(location))
        if not run.outputs and not run.damaged_lists:
            raise CheckpointError(f"{urls.relative(run.directory)} has no files: they are where the script wrote them")
        with _progress("downloading", sum(each.size for each in run.files)) as advance:
            count, problems = stored_runs.download(run, str(output), advance)
    for problem in problems:
        echo(f"seamark: {problem}", err=True)
    state = "" if run.is_finished else ", which has not finished"
    echo(f"{output}: {counted(count, 'file')} of {urls.relative(run.directory)}{state}")
    return FAILED if problems else SUCCEEDED


@checkpoints.command()
@click.argument("location", type=PathOrBucket())
@click.option("--unfinished", is_flag=True, help="Delete the run even if it has not finished. End its job first.")
def delete(location: str, unfinished: bool) -> int:
    """Deletes the finished run in LOCATION: its checkpoints, and the copies of its files.

    The files that the script has written stay where they are. If LOCATION has several runs, name the directory of one.
    """
    with _explained():
        run = _only_run(location)
        if not unfinished and not finished.is_finished(run):
            raise CheckpointError(f"the run in {urls.relative(run)} has not finished: add --unfinished to delete it")
        directory.delete(run)
    echo(f"deleted {urls.relative(run)}")
    return SUCCEEDED


def _only_run(location: str) -> str:
    if len(runs := stored_runs.runs_in(location)) > 1:
        raise CheckpointError(f"choose one of these runs: {listed(map(urls.relative, runs))}")
    if not runs:
        raise CheckpointError(f"{location} has no run of --auto-resume: give the --checkpoint-dir of seamark run")
    return runs[0]


def _steps_in(location: str) -> list[SavedStep]:
    from seamark._storage.catalog import steps_in, trainings_in

    if not urls.is_url(location) and not os.path.isdir(location):
        raise CheckpointError(f"{location} is not a directory")
    return [saved for training in trainings_in(location) for saved in steps_in(training)]


def _chosen(steps: list[SavedStep], location: str, step: int | None) -> SavedStep:
    steps = [saved for saved in steps if saved.directory == location] or steps
    current = [saved for saved in steps if not os.path.basename(saved.directory).startswith(ABANDONED)]
    steps = current or steps
    # A custom loop's final checkpoint is in a directory beside its others.
    places = (re.sub(r"/final-(\d+)$", r"/loop-\1", saved.directory) for saved in steps)
    if len(trainings := dict(zip(places, (urls.relative(saved.directory) for saved in steps), strict=True))) != 1:
        raise CheckpointError(
            f"choose one of these runs: {listed(trainings.values())}" if steps else _nothing_in(location)
        )
    complete = sorted(
        (each for each in steps if each.is_complete), key=lambda each: (each.step, "/final-" in each.directory)
    )
    if wanted := [saved for saved in complete if step in (None, saved.step)]:
        return wanted[-1]
    known = listed(str(saved.step) for saved in reversed(complete)) or "none"
    raise CheckpointError(f"{location} has no such checkpoint. Complete steps: {known}")


def _nothing_in(location: str) -> str:
    return f"{location} has no checkpoint. A finished run stays only with --checkpoint-dir or --keep-finished"


def _damage_of(saved: SavedStep) -> str:
    from seamark._storage.step_contents import StepContents

    try:
        with _progress(f"verifying step {saved.step}", saved.size) as advance:
            StepContents(saved, advance).verify()
    except CheckpointError as error:
        return str(error)
    return ""


def _without_complete_step(steps: list[SavedStep]) -> list[str]:
    """Names the runs whose checkpoints all lack a part. A single one may still be being written."""
    runs = ([*own] for _, own in itertools.groupby(steps, lambda saved: saved.directory))
    lost = (own for own in runs if len(own) > 1 and not any(saved.is_complete for saved in own))
    return [f"each checkpoint in {own[0].directory} lacks a part, or has one that is cut off" for own in lost]


def _damage_of_outputs(run: stored_runs.StoredRun) -> list[str]:
    if not run.files:
        return []
    with _progress("verifying the stored files", sum(each.size for each in run.files)) as advance:
        damaged = stored_runs.damaged_files(run, advance)
    return [f"the stored {path} of {urls.relative(run.directory)} is damaged" for path in damaged]


def _script_of(place: str) -> str:
    run = place if os.path.basename(place).startswith("_seamark") else os.path.dirname(place)
    with contextlib.suppress(SystemExit):
        for training in only(TrainingStarted, read_events(run)) if "_seamark" in os.path.basename(run) else ():
            return f" ({training.program})" if training.program else ""
    return ""


@contextlib.contextmanager
def _progress(title: str, size: int) -> Iterator[Callable[[int], None]]:
    done, shown_at, is_terminal = 0, time.monotonic(), can_redraw()

    def advance(more: int) -> None:
        nonlocal done, shown_at
        done += more
        if is_terminal or time.monotonic() - shown_at > LINE_EVERY:
            shown_at, line = time.monotonic(), f"{title}: {decimal(done)} of {decimal(size)}"
            click.echo(f"\r\x1b[K{line}" if is_terminal else line, err=True, nl=not is_terminal)  # noqa: TID251

    advance(0)
    try:
        yield advance
    finally:
        if is_terminal:
            click.echo("\r\x1b[K", err=True, nl=False)  # noqa: TID251


@contextlib.contextmanager
def _explained() -> Iterator[None]:
    try:
        yield
    except (CheckpointError, OSError) as error:
        raise CommandError(str(error), CONFIGURATION) from None
