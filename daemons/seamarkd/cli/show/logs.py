"""``seamark logs``: prints the output of a job's ranks, with the rank before each line.

It reads the log files that this host has, so it also works after the job and the suite have ended. The coordinator gets
the others from the agents of their nodes. The agent records where the files are, and may delete the oldest part of a
file.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import nullcontext, suppress
from dataclasses import dataclass
from pathlib import Path

import click

from seamark._base.shortening import listed
from seamark.protocol.messages import Incident, RankLog
from seamarkd.agent.host.log_directories import find_log_directory, jobs_with_logs
from seamarkd.agent.host.log_reading import LogFile, by_rank, log_files
from seamarkd.agent.host.own_logs import identity_of
from seamarkd.cli.log_tail import RemoteTail, Tail
from seamarkd.cli.options import config_option
from seamarkd.cli.remote_logs import RemoteLogs
from seamarkd.cli.show.history import Target, history_of
from seamarkd.common.detectors import is_planned
from seamarkd.config.directories import job_directory
from seamarkd.config.loading import load
from seamarkd.remote.errors import RefusedError, UnreachableError
from seamarkd.views.text import printable_log_line

POLL = 0.1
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

    Files that this host can read are read directly, also without the suite. The agents of the other nodes send theirs.
    A node that can't is named.

    A rank keeps the number that it had at its start, as in the name of its log file. -n reads only the newest file of
    each rank.

    A terminal shows colours, and other control characters as escapes. A pipe or file gets the unchanged bytes.
    """
    settings = load(config, os.environ, {})
    homes = [settings.state_directory / "jobs", job_directory(job).parent]
    directory = find_log_directory(homes, job)
    is_standalone = directory is not None and find_log_directory(homes[:1], job) != directory
    remote = None if is_standalone else RemoteLogs.of(settings, job)
    with remote or nullcontext():
        printer = _Printer(remote, lines, follow=follow)
        files = _files(directory, remote)
        if directory is None and (remote is None or remote.refusal):
            find(job, homes, remote.refusal if remote is not None else "")
        selection = Selection(rank, generation)
        if not any(map(selection.includes, files)) and not (follow and not files):
            where = "in this suite" if remote is not None and not remote.refusal else "on this host"
            raise click.UsageError(
                no_match(job, selection, files, where) + (f"; its logs are in {directory}" if directory else "")
            )
        if failed:
            selection.failed = failed_ranks(job, config)
            if not any(map(selection.includes, files)) and not follow:
                click.echo(f"seamark: no rank of job {job} with logs has failed", err=True)
        printer.begin(list(filter(selection.includes, files)))
        ask_at = time.monotonic() + FAILED_INTERVAL
        while follow:
            time.sleep(POLL)
            if failed and time.monotonic() >= ask_at:
                # Without an answer, the last known ones stay selected.
                with suppress(click.UsageError):
                    selection.failed = failed_ranks(job, config)
                ask_at = time.monotonic() + FAILED_INTERVAL
            # A new job of the same name may have another directory.
            directory = find_log_directory(homes, job) or directory
            printer.print_new(list(filter(selection.includes, _files(directory, remote, again=True))))
    return 0


def _files(directory: Path | None, remote: RemoteLogs | None, *, again: bool = False) -> list[LogFile | RankLog]:
    """The log files of this host, and those of other hosts; if ``again``, only those that may have grown."""
    if remote is None or (again and not remote.due):
        return [*log_files(directory)] if directory is not None else []
    found = remote.refresh() if again else remote.find()
    here = log_files(directory) if directory is not None else []
    # Hosts may share a log directory.
    known = {identity_of(file.path) for file in here} if found else set()
    return sorted([*here, *(log for log in found if log.identity not in known)], key=_order)


def _order(file: LogFile | RankLog) -> tuple[int, int, float]:
    """If a rank has moved to another node, it has two files of one generation."""
    if isinstance(file, RankLog):
        return file.rank, file.generation, file.written_at
    with suppress(FileNotFoundError):
        return file.rank, file.generation, file.path.stat().st_mtime
    return file.rank, file.generation, 0.0


class _Printer:
    """Prints logs, and remembers how far."""

    def __init__(self, remote: RemoteLogs | None, lines: int | None, *, follow: bool) -> None:
        self._remote = remote
        self._lines = lines
        self._follow = follow
        self._tails: dict[tuple[object, int, int], Tail | RemoteTail] = {}

    def begin(self, files: list[LogFile | RankLog]) -> None:
        """Prints the present content, one rank after the other."""
        for number, group in by_rank(files).items():
            for file in group[-1:] if self._lines is not None else group:
                tail = self._tail(file)
                self._show(file, tail.begin(self._lines))
                if not self._follow:
                    show(number, tail.rest())
            for file in group[:-1] if self._lines is not None else ():
                # Older files are complete.
                self._tail(file).skipped = True

    def print_new(self, files: list[LogFile | RankLog]) -> None:
        """Prints what is new."""
        for file in files:
            try:
                self._show(file, self._tail(file).read())
            except UnreachableError:
                assert self._remote is not None
                self._remote.retry_later()
                return

    def _tail(self, file: LogFile | RankLog) -> Tail | RemoteTail:
        if isinstance(file, LogFile):
            return self._tails.setdefault((file.path, file.rank, file.generation), Tail(file.path))
        assert self._remote is not None
        # Any of the nodes that share a directory may have listed the file.
        fresh = self._remote.tail(file)
        tail = self._tails.setdefault((file.identity or file.node, file.rank, file.generation), fresh)
        if isinstance(tail, RemoteTail):
            tail.piece, tail.size = fresh.piece, fresh.size
        return tail

    def _show(self, file: LogFile | RankLog, lines: Iterator[bytes]) -> None:
        try:
            show(file.rank, lines)
        except RefusedError as error:
            click.echo(f"seamark: rank {file.rank}: {error}", err=True)


@dataclass(slots=True)
class Selection:
    """The files to print. None means all: all ranks, all generations, failed or not."""

    rank: int | None = None
    generation: int | None = None
    failed: frozenset[int] | None = None

    def includes(self, file: LogFile | RankLog) -> bool:
        return (
            self.rank in (None, file.rank)
            and self.generation in (None, file.generation)
            and (self.failed is None or file.rank in self.failed)
        )


def no_match(job: str, selection: Selection, files: Sequence[LogFile | RankLog], where: str = "on this host") -> str:
    """The message if no file is selected; it lists the ranks or generations that have logs."""
    ranks = ", ".join(map(str, by_rank(files))) or "none"
    if selection.generation is None or not any(selection.rank in (None, file.rank) for file in files):
        which = f"rank {selection.rank}" if selection.rank is not None else "log file"
        return f"job {job} has no {which} {where}; ranks here: {ranks}"
    found = ", ".join(map(str, sorted({file.generation for file in files if selection.rank in (None, file.rank)})))
    return f"job {job} has no logs of generation {selection.generation} {where}; generations here: {found}"


def failed_ranks(job: str, config: Path | None) -> frozenset[int]:
    """The ranks that failed, by the numbers in the names of their files."""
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
        job: its name.
        homes: the directories in which agents record where the logs of jobs are.
        refusal: why there are none on other hosts.

    Raises:
        click.UsageError: there is no record of the job; the message lists the recorded ones.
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
                click.echo(prefix + part)
        else:
            click.echo(prefix.encode() + line)
