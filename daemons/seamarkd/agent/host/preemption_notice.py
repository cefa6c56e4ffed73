"""Polls for a preemption notice for this host: a file, an HTTP endpoint, or a cloud metadata event.

The watch has its own thread, because a network file system or a metadata service may not answer.
"""

from __future__ import annotations

import logging
import os
import threading
import time
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path
from typing import NamedTuple

from seamark._base.passwords import without_passwords
from seamark._base.shortening import shortened
from seamarkd.agent.host.metadata_services import AnswerError, Aws, Azure, Event, Google, fetch
from seamarkd.common.worker_exits import LONGEST_GRACE, PREEMPTION_GRACE
from seamarkd.config.notice_source import cloud_of
from seamarkd.config.slots import agent_gpus
from seamarkd.config.validation import is_url

log = logging.getLogger(__name__)

FILE_INTERVAL = 0.1
URL_INTERVAL = 5.0
CLOUD_INTERVAL = 1.0
"""Seconds between polls of a cloud metadata service. Its notice may come only 30 seconds ahead."""
FAILURES = 3
"""Consecutive failed polls after which a problem is reported. Metadata services restart occasionally."""
TIME_TO_LEAVE = 5.0
"""Seconds before an event at which the workers must have ended, so that the agent can still report that."""
LONGEST_BODY = 4_096
LONGEST_REASON = 100
HEADERS = {"Metadata-Flavor": "Google"}
"""HTTP header that Google's metadata service requires and other services ignore."""

Look = Callable[[float], Iterable[Event]]
"""Returns the events that are announced at this Unix time."""


class Notice(NamedTuple):
    """A preemption notice that requires the host to drain now.

    Attributes:
        why: a description for users.
        grace: the seconds that its workers have to save.
        at_once: whether they must start saving immediately, because the host may stop sooner.
    """

    why: str
    grace: float
    at_once: bool = False


class NoticeWatch:
    """Polls a source on a background thread until the first preemption notice arrives.

    Args:
        source: the value of ``agent.preemption_notice``.
        on_notice: called once, in the watch's thread.
        on_problem: called in that thread with the reason why no notice can be read, and with an empty string on
            recovery.
        has_gpus: whether this host has GPUs, for which Google announces maintenance earlier.
    """

    def __init__(
        self,
        source: str,
        on_notice: Callable[[Notice], None],
        on_problem: Callable[[str], None] = lambda problem: None,
        *,
        has_gpus: bool = False,
    ) -> None:
        self._source = source
        self._on_notice = on_notice
        self._on_problem = on_problem
        self._closed = threading.Event()
        self._look, self._interval = _look_at(source, has_gpus=has_gpus)
        self._began = time.time()
        self._failures = 0
        self._logged: set[Event] = set()
        threading.Thread(target=self._run, name="seamark-notice", daemon=True).start()

    def close(self) -> None:
        """Stops polling for preemption notices."""
        self._closed.set()

    def _run(self) -> None:
        while not self._closed.is_set():
            try:
                notice = self._due_notice()
            except Exception as error:  # no answer, however strange, may end the watch
                self._failed(error)
            else:
                self._answered()
                if notice is not None and not self._closed.is_set():
                    self._on_notice(notice)
                    return
            self._closed.wait(self._interval)

    def _due_notice(self) -> Notice | None:
        for event in self._look(time.time()):
            why = sentence(self._source, event.what)
            grace = time_to_save(event.at, now=time.time(), since=self._began)
            if grace is not None:
                return Notice(why, grace, event.may_be_sooner)
            if event not in self._logged:
                self._logged.add(event)
                log.warning("%s: it is scheduled for %s, so this node does not drain now", why, time.ctime(event.at))
        return None

    def _failed(self, error: Exception) -> None:
        self._failures += 1
        if self._failures < FAILURES:
            return
        problem = without_passwords(
            f"can't ask {self._source} for a preemption notice: {error}: check agent.preemption_notice"
        )
        if self._failures == FAILURES:
            log.warning("%s", problem)
        self._on_problem(problem)

    def _answered(self) -> None:
        if self._failures >= FAILURES:
            self._on_problem("")
        self._failures = 0


def watch_this_host(
    source: str, on_notice: Callable[[Notice], None], on_problem: Callable[[str], None] = lambda problem: None
) -> NoticeWatch:
    """Starts a ``NoticeWatch`` for this host, detecting whether the host has GPUs."""
    return NoticeWatch(source, on_notice, on_problem, has_gpus=bool(agent_gpus(os.environ).names))


def time_to_save(at: float | None, *, now: float, since: float) -> float | None:
    """Returns the workers' grace period in seconds if an event requires draining now, otherwise None.

    Workers never get less than after SIGTERM: an event may come late, and to kill them sooner would save nothing.

    Args:
        at: the time of the event; None if it is not known.
        now: the present time.
        since: when the watch began. An event before that is over, although it may still be listed after a reboot.
    """
    if at is None:
        return PREEMPTION_GRACE
    left = at - now - TIME_TO_LEAVE
    return max(left, PREEMPTION_GRACE) if at >= since and left <= LONGEST_GRACE else None


def _look_at(source: str, *, has_gpus: bool) -> tuple[Look, float]:
    """Returns the polling function for a notice source and its polling interval in seconds."""
    match cloud_of(source):
        case "aws", address:
            return Aws(address).events, CLOUD_INTERVAL
        case "azure", address:
            return Azure(address).events, CLOUD_INTERVAL
        case "google", address:
            return Google(address, has_gpus=has_gpus).events, CLOUD_INTERVAL
    if is_url(source):
        return partial(_look_at_page, source), URL_INTERVAL
    return partial(_look_at_file, Path(source)), FILE_INTERVAL


def _look_at_file(path: Path, now: float) -> list[Event]:
    text = read(path)
    return [] if text is None else [Event(text)]


def _look_at_page(url: str, now: float) -> list[Event]:
    status, body = fetch(url, HEADERS)
    if status >= 300 and status != 404:
        raise AnswerError(f'it answers with status {status} (in a cloud, write "aws", "google" or "azure")')
    return [Event(body)] if is_notice(status, body) else []


def is_notice(status: int, body: str) -> bool:
    """Whether an HTTP response is a preemption notice: status 200 with a body that is not empty or Google's FALSE."""
    return status == 200 and body.strip().upper() not in ("", "FALSE")


def sentence(source: str, text: str) -> str:
    """Describes a notice: its source and its first line."""
    lines = [line.strip() for line in text.splitlines() if line.strip()]
    first = "".join(letter if letter.isprintable() else "?" for letter in lines[0]) if lines else ""
    first = shortened(first, LONGEST_REASON)
    return f"preemption notice {source}" + (f": {first}" if first else "")


def read(path: Path) -> str | None:
    """The beginning of the file; None if there is no file. A file that can't be read is a notice too."""
    try:
        with path.open("rb") as file:
            return file.read(LONGEST_BODY).decode(errors="replace")
    except (FileNotFoundError, NotADirectoryError):
        return None
    except OSError:
        return "" if path.exists() else None
