"""``seamark status``: the daemons, nodes, jobs and ranks of a cluster."""

from __future__ import annotations

import json
import os
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any, NoReturn

import click

from seamark._protocol.messages import CoordinatorStatus, LighthouseStatus
from seamarkd.agent.host.leftovers import without_agents
from seamarkd.cli.options import config_option
from seamarkd.cli.suite.supervisor import NotRunningError, supervisor_of
from seamarkd.common.jobs import ENDED
from seamarkd.common.json_records import with_all_fields
from seamarkd.config.addresses import connectable, on_loopback
from seamarkd.config.directories import standalone_directory
from seamarkd.config.loading import load
from seamarkd.config.settings import Settings
from seamarkd.config.shared_suite import no_permission
from seamarkd.exit_codes import UNREACHABLE, USAGE
from seamarkd.remote.addresses import exposed
from seamarkd.remote.client import ask, ask_both, how_to_start
from seamarkd.standalone_jobs import lighthouse_address_of, running_jobs
from seamarkd.views.one_job import job_names, narrowed, without_job
from seamarkd.views.status import NO_SUITE, Report, assess, without_suite

if TYPE_CHECKING:
    from rich.console import Console, Group

REDRAW_INTERVAL = 1.0
UNFOLDED = 100_000
"""A console width, in characters, large enough that no row wraps."""
CLOCK_FIELDS = frozenset(
    {"uptime", "beat_age", "running_for", "lateness", "dropped_ago", "refused_ago", "wall_clock", "clock"}
    | {"age", "still_for", "waited_for", "restarts_in"}
)
"""Status fields that differ between any two responses, and are ignored when detecting changes."""


@click.command()
@click.argument("job", required=False)
@click.option("--json", "as_json", is_flag=True, help="Print the daemons' answers as JSON.")
@click.option("--watch", is_flag=True, help="Show changes at once, until Ctrl-C. In a pipe: a JSON line per change.")
@click.option("--verbose", is_flag=True, help="Show all rows, and the daemons' epochs.")
@config_option
def status(job: str | None, as_json: bool, watch: bool, verbose: bool, config: Path | None) -> int:
    """Shows the daemons, nodes, jobs and ranks of a cluster, or only those of JOB.

    If no cluster runs on this host, it shows the standalone jobs. Each job has a line on what a failure would cost.
    A job's step is its training step if known, otherwise the number of call.ping() calls. A node's failures are
    those of its ranks and the losses of the node itself, today and on the previous six days.
    A lost node is shown until it is back, or until seamark forget removes it.

    \b
    Examples:
      seamark status
      seamark status train-3f2a      this job and its nodes; others don't affect the exit code
      seamark status --watch
      seamark status --json | jq .problems

    \b
    Exit codes:
      0   everything works
      1   there is a problem: a daemon or a node is silent or lost, or a job lacks nodes, a rank or a replica
      2   neither the coordinator nor the lighthouse answers, or nothing runs here
      64  a cluster or another job runs here, but JOB does not
    """
    settings = load(config, os.environ, {})
    if watch:
        _watch(settings, job, verbose=verbose, as_json=as_json)
    coordinator, lighthouse, report = look(settings, job)
    if as_json:
        click.echo(json.dumps(as_data(coordinator, lighthouse, report), indent=2))  # noqa: TID251
    else:
        # Importing rich takes a seventh of the time of this command, and --json does not need it.
        from rich.console import Console

        from seamarkd.cli.show.status_tables import draw

        console = Console()
        if console.is_terminal or "COLUMNS" in os.environ:
            console.print(draw(report, verbose=verbose))
        else:
            click.echo(unfolded(console, draw(report, verbose=verbose)))  # noqa: TID251
    return report.code


def unfolded(console: Console, report: Group) -> str:
    """Renders the report without line wrapping, for output of unknown width: a pipe, or ssh without a terminal."""
    lines = console.render_lines(report, console.options.update(width=UNFOLDED), pad=False)
    return "\n".join("".join(segment.text for segment in line).rstrip() for line in lines)


def look(settings: Settings, job: str | None) -> tuple[CoordinatorStatus | str, LighthouseStatus | str, Report]:
    """Asks the daemons. Returns their answers and the report, which are about ``job`` alone if one is given."""
    answers = ask(settings)
    if job is None:
        return *answers, make_report(settings, *answers)
    known = job_names(*answers)
    standalone = {} if job in known else running_jobs(standalone_directory())
    if address := standalone.get(job):
        answers = ask_both(address, lighthouse_address_of(address), None)
        return *answers, assess(*answers)
    # A coordinator that does not answer may well have the job.
    if job in known or (isinstance(answers[0], str) and not _not_started(settings)):
        answers = narrowed(job, *answers)
        return *answers, assess(*answers, exposed(settings))
    has_others = bool(standalone) or isinstance(answers[0], CoordinatorStatus)
    report = without_job(job, [*known, *standalone], USAGE if has_others else UNREACHABLE)
    return *narrowed(job, *answers), report


def make_report(settings: Settings, coordinator: CoordinatorStatus | str, lighthouse: LighthouseStatus | str) -> Report:
    """The report for the configured cluster, or for the standalone jobs if no cluster runs on this host."""
    if isinstance(coordinator, str) and isinstance(lighthouse, str) and _not_started(settings):
        addresses = running_jobs(standalone_directory())
        jobs = {job: ask_both(at, lighthouse_address_of(at), None) for job, at in sorted(addresses.items())}
        orphaned = {job for orphans in without_agents(settings.run_directory) for job in orphans.jobs}
        address = settings.lighthouse.address
        why = no_permission(address)
        return without_suite(
            jobs, sorted(orphaned), f"{address}: {why}" if why else f"{NO_SUITE}: {how_to_start(address)}"
        )
    return assess(coordinator, lighthouse, exposed(settings))


def _not_started(settings: Settings) -> bool:
    """Whether the cluster is configured to run on this host, but its supervisord is not running."""
    if not all(map(on_loopback, map(connectable, (settings.coordinator.address, settings.lighthouse.address)))):
        return False
    try:
        with supervisor_of(settings) as supervisor:
            supervisor.pid()
    except NotRunningError:
        return True
    return False


def as_data(coordinator: CoordinatorStatus | str, lighthouse: LighthouseStatus | str, report: Report) -> dict[str, Any]:
    """The output of --json; a daemon without an answer is null."""
    return {
        "code": report.code,
        "problems": report.problems,
        "warnings": report.warnings,
        "notes": report.notes,
        "remarks": report.remarks,
        "coordinator": None if isinstance(coordinator, str) else _coordinator_as_data(coordinator),
        "lighthouse": None if isinstance(lighthouse, str) else with_all_fields(lighthouse),
        "standalone": {
            job: as_data(part.coordinator, part.lighthouse, part.report) for job, part in report.standalone.items()
        },
    }


def _coordinator_as_data(coordinator: CoordinatorStatus) -> dict[str, Any]:
    """The coordinator's answer, with the keys that only the JSON has: ``saved`` and a second ``slowness``."""
    data: dict[str, Any] = with_all_fields(coordinator)
    for job in data["jobs"]:
        if job["job"] in data["details"]:
            data["details"][job["job"]]["slowness"] = job["slowness"]
        job["saved"] = "\n".join(line["text"] for line in job["last_lines"])
    return data


def without_clocks(value: Any) -> Any:
    """Returns nested status data without the fields that change merely because time passes."""
    if isinstance(value, dict):
        return {key: without_clocks(item) for key, item in value.items() if key not in CLOCK_FIELDS}
    if isinstance(value, list):
        return [without_clocks(item) for item in value]
    return value


def _watch(settings: Settings, job: str | None, *, verbose: bool, as_json: bool) -> NoReturn:
    from rich.console import Console

    console = Console()
    if console.is_terminal and not console.is_dumb_terminal and not as_json:
        _watch_terminal(settings, job, console, verbose=verbose)
    printed: Any = None
    while True:
        next_at = time.monotonic() + REDRAW_INTERVAL
        data = as_data(*look(settings, job))
        # The sentences say how long ago something was, so only their number is compared.
        counts = {name: len(data[name]) for name in ("problems", "warnings", "notes", "remarks")}
        if (compared := without_clocks({**data, **counts})) != printed:
            printed = compared
            click.echo(json.dumps(data))  # noqa: TID251
        time.sleep(max(0.0, next_at - time.monotonic()))


def _watch_terminal(settings: Settings, job: str | None, console: Console, *, verbose: bool) -> NoReturn:
    from rich.live import Live

    from seamarkd.cli.show.status_tables import draw, draw_live
    from seamarkd.cli.show.watch import Watcher

    with Watcher(settings) as watcher, Live(console=console, auto_refresh=False, vertical_overflow="crop") as live:
        while True:
            coordinator, lighthouse, report = look(settings, job)
            if isinstance(coordinator, CoordinatorStatus) and isinstance(lighthouse, LighthouseStatus):
                watcher.follow(each.job for each in coordinator.jobs if each.state not in ENDED)
            clock = time.strftime("%Y-%m-%d %H:%M:%S")
            view = draw_live(report, watcher.faults, clock=clock, height=console.height)
            live.update(draw(report, verbose=True) if verbose else view, refresh=True)
            watcher.wait(REDRAW_INTERVAL)
