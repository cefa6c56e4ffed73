"""``seamark logs``: prints the output of a job's ranks, with the rank before each line.

Local log files are read directly, so the command also works after the job and the cluster have stopped. The coordinator
fetches remote logs from the agents of their nodes. Each agent records where its files are, and may delete the oldest
part of a file.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path

import click

from seamark._base.shortening import listed
from seamark._protocol.messages import Incident
from seamarkd.agent.host.log_directories import find_log_directory, jobs_with_logs
from seamarkd.agent.host.log_reading import by_rank
from seamarkd.cli.options import config_option
from seamarkd.cli.rank_logs import NO_ANSWER, Log, RankLogs
from seamarkd.cli.show.history import Target, history_of
from seamarkd.common.detectors import is_planned
from seamarkd.config.addresses import connectable
from seamarkd.config.directories import job_directory
from seamarkd.config.loading import load
from seamarkd.config.settings import Settings, SettingsError
from seamarkd.remote.addresses import accepts_connections
from seamarkd.remote.client import DaemonClient
from seamarkd.remote.errors import RefusedError, UnreachableError
from seamarkd.runtime.echo import echo
from seamarkd.views.text import printable_log_line

POLL = 0.1
LONGEST_LINE = 1 << 20
"""The number of bytes after which an unterminated line, such as a progress bar, is printed anyway."""
FAILED_INTERVAL = 2.0
"""Seconds between two requests for the failed ranks."""


@click.command(name="logs")
@click.argument("job")
@click.option("--rank", type=click.IntRange(min=0), help="Only this rank.")
@click.option("--failed", is_flag=True, help="Only ranks that failed, not those that were stopped because of them.")
@click.option(
    "--generation",
    type=click.IntRange(min=0),
    help="Only the output after N restarts of all ranks; 0: before the first.",
)
@click.option("-f", "--follow", is_flag=True, help="Then print new lines until Ctrl-C.")
@click.option("-n", "lines", type=click.IntRange(min=0), metavar="LINES", help="Only the last LINES of each rank.")
@config_option
def logs(
    job: str,
    rank: int | None,
    failed: bool,
    generation: int | None,
    follow: bool,
    lines: int | None,
    config: Path | None,
) -> int:
    """Prints what the ranks of JOB wrote, on all hosts.

    \b
    Examples:
      seamark logs train-3f2a
      seamark logs train-3f2a --rank 3 -n 50
      seamark logs train-3f2a --failed -n 30      the last lines of the ranks that failed
      seamark logs train-3f2a -f

    Files that this host can read are read directly, also without the daemons. The agents of the other nodes send
    theirs. A node that can't is named.

    A rank keeps the number that it had at its start, as in the name of its log file. -n reads only the newest file of
    each rank.

    A terminal shows colours, and other control characters as escapes. A pipe or file gets the unchanged bytes.
    """
    settings = load(config, os.environ, {})
    homes = [settings.state_directory / "jobs", job_directory(job).parent]
    directory = find_log_directory(homes, job)
    is_standalone = directory is not None and find_log_directory(homes[:1], job) != directory
    connect = None if is_standalone else _connector(settings)
    with closing(RankLogs(job, directory, connect)) as found:
        printer = _Printer(found)
        files = sorted(found.find_all(), key=lambda log: log.rank)
        printer.name_missing()
        has_all_hosts = connect is not None and not found.refusal
        if directory is None and not has_all_hosts:
            find(job, homes, found.refusal)
        selection = Selection(rank, generation)
        if not any(map(selection.includes, files)) and not (follow and not files):
            where = "in this cluster" if has_all_hosts else "on this host"
            raise click.UsageError(
                no_match(job, selection, files, where) + (f"; its logs are in {directory}" if directory else "")
            )
        if failed:
            selection.failed = failed_ranks(job, config)
            if not any(map(selection.includes, files)) and not follow:
                echo(f"seamark: no rank of job {job} with logs has failed", err=True)
        printer.begin(list(filter(selection.includes, files)), lines, follow=follow)
        ask_at = time.monotonic() + FAILED_INTERVAL
        while follow:
            time.sleep(POLL)
            if failed and time.monotonic() >= ask_at:
                # Without an answer, the last known failed ranks stay selected.
                with suppress(click.UsageError):
                    selection.failed = failed_ranks(job, config)
                ask_at = time.monotonic() + FAILED_INTERVAL
            # A new job of the same name may have another directory.
            found.directory = find_log_directory(homes, job) or found.directory
            printer.print_new(list(filter(selection.includes, found.refresh())))
    return 0


def _connector(settings: Settings) -> Callable[[], DaemonClient] | None:
    """Returns a function that connects to the coordinator; None if none listens, or this user has no key for it."""
    address = connectable(settings.coordinator.address)
    try:
        return partial(DaemonClient, address, settings.key_for_questions()) if accepts_connections(address) else None
    except SettingsError as error:
        echo(f"seamark: showing only the logs on this host: {error}", err=True)
        return None


class LogLines:
    """Splits a growing log into whole lines."""

    def __init__(self, log: Log) -> None:
        self._log, self._unfinished, self._end = log, b"", 0

    def read(self, last: int | None = None) -> Iterator[bytes]:
        """Yields the new lines, or only the ``last`` ones."""
        if last == 0:
            self._log.skip()
            return
        with suppress(FileNotFoundError):
            for _, piece in self._log.new_pieces(last_lines=last or 0):
                # After a gap or a truncation, the piece does not continue the unfinished line.
                start = self._unfinished if piece.offset == self._end else b""
                *whole, self._unfinished = (start + piece.data).split(b"\n")
                self._end = piece.offset + len(piece.data)
                yield from whole
                if len(self._unfinished) > LONGEST_LINE:
                    yield from self.rest()

    def rest(self) -> Iterator[bytes]:
        """Yields the unfinished last line, if there is one."""
        line, self._unfinished = self._unfinished, b""
        if line:
            yield line


class _Printer:
    """Prints the lines of logs to stdout, and each reason for missing logs once to stderr."""

    def __init__(self, found: RankLogs) -> None:
        self._found = found
        self._lines = cache(LogLines)
        self._warn = cache(lambda text: echo(f"seamark: {text}", err=True))

    def begin(self, files: list[Log], lines: int | None, *, follow: bool) -> None:
        """Prints the present content rank by rank, or only the last ``lines`` of each rank's newest file."""
        for group in by_rank(files).values():
            for log in group:
                self._show(log, lines if lines is None or log is group[-1] else 0)
                if not follow:
                    show(log.rank, self._lines(log).rest())

    def print_new(self, files: list[Log]) -> None:
        """Prints the lines that were added since the last call."""
        self.name_missing()
        # The next listing reports a silent coordinator, and its logs wait until it answers again.
        with suppress(UnreachableError):
            for log in files:
                if log.listed is None or not self._found.refusal:
                    self._show(log, None)

    def name_missing(self) -> None:
        if self._found.refusal == NO_ANSWER:
            self._warn(f"{NO_ANSWER}: until it does, only the logs on this host are shown")
        for reason in () if self._found.refusal else self._found.missing:
            self._warn(f"no logs of {reason}")

    def _show(self, log: Log, last: int | None) -> None:
        try:
            show(log.rank, self._lines(log).read(last))
        except RefusedError as error:
            log.listed = log.offset
            self._warn(f"rank {log.rank}: {error}")


@dataclass(slots=True)
class Selection:
    """A filter for the log files to print. A field that is None matches every file."""

    rank: int | None = None
    generation: int | None = None
    failed: frozenset[int] | None = None

    def includes(self, file: Log) -> bool:
        return (
            self.rank in (None, file.rank)
            and self.generation in (None, file.generation)
            and (self.failed is None or file.rank in self.failed)
        )


def no_match(job: str, selection: Selection, files: Sequence[Log], where: str = "on this host") -> str:
    """The message if no file is selected; it lists the ranks or generations that have logs."""
    ranks = ", ".join(map(str, by_rank(files))) or "none"
    if selection.generation is None or not any(selection.rank in (None, file.rank) for file in files):
        which = f"rank {selection.rank}" if selection.rank is not None else "log file"
        return f"job {job} has no {which} {where}; ranks here: {ranks}"
    found = ", ".join(map(str, sorted({file.generation for file in files if selection.rank in (None, file.rank)})))
    return f"job {job} has no logs of generation {selection.generation} {where}; generations here: {found}"


def failed_ranks(job: str, config: Path | None) -> frozenset[int]:
    """Returns the ranks of a job that failed, numbered as in the names of their log files."""
    try:
        return ranks_at_fault(history_of(Target(job), config).incidents)
    except RefusedError as error:
        raise click.UsageError(f"{error}: --failed needs the coordinator or its database") from None


def ranks_at_fault(incidents: list[Incident]) -> frozenset[int]:
    """The ranks that failed themselves, without those that were stopped because of another failure."""
    failures = [failure for incident in incidents for failure in incident.failures if not is_planned(failure)]
    members = {failure.member for failure in failures if failure.cause.kind != "store"}
    numbers = {member.rpartition("/")[2] for member in members}
    return frozenset(int(number) for number in numbers if number.isdecimal())


def find(job: str, homes: list[Path], refusal: str = "") -> Path:
    """The directory of a job's log files on this host.

    Args:
        job: the job's name.
        homes: the directories in which agents record where the logs of jobs are.
        refusal: the reason why no logs are available from other hosts, for the error message.

    Raises:
        click.UsageError: there is no record of the job; the message lists the known jobs.
    """
    found = find_log_directory(homes, job)
    if found is None:
        known = listed(jobs_with_logs(homes)) or "none"
        elsewhere = f". On other hosts: {refusal}" if refusal else ""
        raise click.UsageError(f"there are no logs of job {job} on this host; jobs here: {known}{elsewhere}")
    return found


def show(rank: int, lines: Iterator[bytes]) -> None:
    """Prints the lines of a rank; on a terminal, without control characters except colours."""
    prefix = f"[rank {rank}] "
    terminal = sys.stdout.isatty()
    for line in lines:
        if terminal:
            for part in printable_log_line(line.decode(errors="replace")):
                click.echo(prefix + part)  # noqa: TID251
        else:
            click.echo(prefix.encode() + line)  # noqa: TID251
