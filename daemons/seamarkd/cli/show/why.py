"""``seamark why``: what failed in a job, how long each restart took, and how its shards were retried.

The records come from the job's coordinator, or from its database if the coordinator is down.
"""

from __future__ import annotations

from pathlib import Path

import click
import msgspec

from seamark._base.shortening import listed
from seamark._protocol.messages import Incident
from seamarkd.cli import job_history
from seamarkd.cli.job_history import PastJob
from seamarkd.cli.options import UserPath, config_option, copies_option, jobs_option
from seamarkd.cli.records import latest_in
from seamarkd.cli.show.history import History, Target, history_of
from seamarkd.cli.show.perfetto import write_trace
from seamarkd.common.json_records import with_all_fields
from seamarkd.common.timeline import pause, repeated_steps, restored_step, state_sources
from seamarkd.config.directories import standalone_directory
from seamarkd.remote.errors import RefusedError
from seamarkd.runtime.echo import echo
from seamarkd.views.checks import first_difference
from seamarkd.views.text import printable_json


class TargetParam(click.ParamType[Target]):
    """A click parameter type for ``JOB``, ``JOB/RANK``, ``JOB/DATASET`` or ``JOB/DATASET/SHARD``."""

    name = "JOB[/RANK | /DATASET[/SHARD]]"

    def convert(self, value: object, param: click.Parameter | None, ctx: click.Context | None) -> Target:
        """Parses the argument into a Target. Raises click.BadParameter if it is invalid."""
        if isinstance(value, Target):
            return value
        job, *rest = str(value).split("/")
        match rest:
            case []:
                return Target(job)
            case [rank] if rank.isdecimal():
                return Target(job, rank=int(rank))
            case [dataset]:
                return Target(job, dataset=dataset)
            case [dataset, shard] if shard.isdecimal():
                return Target(job, dataset=dataset, shard=int(shard))
            case _:
                pass
        return self.fail(f"{value!r}: write JOB, JOB/RANK, JOB/DATASET or JOB/DATASET/SHARD", param, ctx)


@click.command()
@click.argument("target", required=False, type=TargetParam())
@click.option(
    "--incident",
    "number",
    type=click.IntRange(min=1),
    help="Only this incident, with each rank's times if it has restarted in process.",
)
@click.option("--json", "as_json", is_flag=True, help="Print the records as JSON.")
@click.option(
    "--perfetto",
    "trace",
    metavar="FILE",
    type=UserPath(path_type=Path, dir_okay=False),
    help="Write the incidents to this file, for ui.perfetto.dev.",
)
@jobs_option
@copies_option
@config_option
def why(
    target: Target | None,
    number: int | None,
    as_json: bool,
    trace: Path | None,
    checkpoint_dir: str | None,
    copies: Path | None,
    config: Path | None,
) -> int:
    """Shows why a job was restarted, what each restart cost, and whether the resumed run is the same.

    It also shows how failed shards were retried, and the full text of the ranks' warnings. The job may still
    be running. The default is the most recently started standalone job.

    \b
    Examples:
      seamark why
      seamark why train_bytes-3f2a --incident 2
      seamark why train --perfetto t.json   a track for each rank, for ui.perfetto.dev
      seamark why infer-41c7/3              only rank 3
      seamark why infer-41c7/inputs/12      only shard 12 of data set inputs
      seamark why --checkpoint-dir s3://bucket/run      all jobs that have saved there, from any machine
    """
    if checkpoint_dir:
        if target or number or trace:
            raise click.UsageError("--checkpoint-dir shows all its jobs: remove JOB, --incident and --perfetto")
        return _show_jobs(job_history.of_directory(checkpoint_dir), as_json=as_json)
    home = standalone_directory()
    if target is None:
        job = latest_in(copies) if copies is not None else next(iter(_jobs_in(home)), "")
        if not job:
            raise click.UsageError(
                f"which JOB? There is no standalone job in {home}; seamark status lists the jobs of the cluster"
            )
        target = Target(job)
    try:
        history = history_of(target, config, copies)
    except RefusedError as error:
        known = listed(_jobs_in(home)) or "none"
        raise click.UsageError(f"{error}; standalone jobs in {home}: {known}") from None
    _select(history, target, number)
    is_whole = number is None and target == Target(target.job)
    earlier = job_history.before(target.job, job_history.of_this_host()) if is_whole else []
    if trace is not None:
        write_trace(trace, target.job, history.incidents)
        echo(f"{trace}: open it at https://ui.perfetto.dev", err=True)
    if as_json:
        records: dict[str, object] = {
            "incidents": history.incidents,
            "decisions": history.decisions,
            "notes": history.notes,
            "checks": history.checks,
        }
        records["outcomes"] = [_outcome(incident, history) for incident in history.incidents]
        _print_json(records | ({"earlier_jobs": earlier} if earlier else {}))
        return 0
    # Importing rich takes a seventh of the time of this command, and --json does not need it.
    from rich.console import Console

    from seamarkd.cli.show.why_output import show_decisions, show_incidents, show_notes, show_past_jobs

    # A line that rich has broken would cut a path or a command in two.
    console = Console(soft_wrap=True)
    if not target.dataset:
        show_past_jobs(console, earlier, are_all=False)
        show_incidents(console, target.job, history, every_rank=number is not None, is_one_of_several=bool(earlier))
    show_decisions(console, target, history.decisions, history.now)
    if not target.dataset and number is None:
        show_notes(console, history.notes)
    return 0


def _show_jobs(jobs: list[PastJob], *, as_json: bool) -> int:
    if as_json:
        _print_json({"jobs": jobs})
        return 0
    from rich.console import Console

    from seamarkd.cli.show.why_output import show_past_jobs

    show_past_jobs(Console(soft_wrap=True), jobs, are_all=True)
    return 0


def _print_json(records: dict[str, object]) -> None:
    click.echo(printable_json(msgspec.json.format(msgspec.json.encode(with_all_fields(records))).decode()))  # noqa: TID251


def _outcome(incident: Incident, history: History) -> dict[str, object]:
    """Returns an incident's derived values for JSON output, with the same fields as ``seamark report --json``."""
    checks = [check for check in history.checks if check.incident == incident.number]
    return {
        "number": incident.number,
        "outcome": incident.outcome,
        "at": history.dates.get(incident.number, -1.0),
        "state_source": next(reversed(state_sources(incident)), ""),
        "step": restored_step(incident),
        "steps": repeated_steps(incident),
        "pause": pause(incident),
        "verdict": (first_difference(checks) or checks[-1]).verdict.outcome if checks else "",
    }


def _select(history: History, target: Target, number: int | None) -> None:
    """Removes the records that the user did not ask for."""
    if number is not None:
        history.incidents = [incident for incident in history.incidents if incident.number == number]
        history.decisions = []
        history.checks = [check for check in history.checks if check.incident == number]
        if not history.incidents:
            raise click.UsageError(f"job {target.job} has no incident {number}")
    if target.dataset:
        history.incidents, history.checks = [], []
    if target.rank is not None:
        member = f"{target.job}/{target.rank}"
        history.incidents = [
            incident
            for incident in history.incidents
            # Under an earlier master, the job had another name.
            if any(one.member.endswith(f"/{target.rank}") for one in (*incident.failures, *incident.consequences))
        ]
        history.decisions = [decision for decision in history.decisions if decision.member == member]


def _jobs_in(home: Path) -> list[str]:
    """Returns the names of the standalone jobs, the newest first."""
    databases = sorted(home.glob("*/manifest.db"), key=lambda path: path.stat().st_mtime, reverse=True)
    return [path.parent.name for path in databases]
