"""Queries a cloud provider's metadata service for events that will stop this virtual machine.

Only events that lose the machine's memory are reported. A pause or a live migration does not kill any process.
"""

from __future__ import annotations

import http.client
import re
import time
import urllib.error
import urllib.request
from collections.abc import Iterator, Mapping
from datetime import datetime
from email.utils import parsedate_to_datetime
from typing import NamedTuple

import msgspec

TIMEOUT = 2.0
LONGEST_ANSWER = 1 << 20


class Event(NamedTuple):
    """An announced event that will stop this host, such as a preemption or a reboot.

    Attributes:
        at: its Unix time; None means that it may happen at any moment.
        may_be_sooner: whether that time is only the latest one.
    """

    what: str
    at: float | None = None
    may_be_sooner: bool = False


class AnswerError(Exception):
    """The service has refused a request, or its answer can't be understood."""


class Aws:
    """EC2: interruptions of spot instances and scheduled events, with the session tokens of IMDSv2."""

    STOPPING = ("instance-reboot", "system-reboot", "instance-stop", "instance-retirement", "system-maintenance")

    class _Action(msgspec.Struct):
        action: str
        time: str = ""

    class _Scheduled(msgspec.Struct, rename="pascal"):
        code: str
        not_before: str = ""
        state: str = "active"
        description: str = ""

        def is_of_network(self) -> bool:
            """Whether this is network maintenance. Power maintenance has the same code, but causes a reboot."""
            text = self.description.lower()
            return self.code == "system-maintenance" and "network" in text and not re.search("power|reboot", text)

    def __init__(self, address: str) -> None:
        self._address = f"{address}/latest"
        self._token = ""
        self._is_ec2 = False

    def events(self, now: float) -> Iterator[Event]:
        """Yields the pending events, most urgent kind first, so that a later failed query cannot hide them."""
        if not self._is_ec2:
            self._renew_token()
            # Status 404 means "no event" below, but any other web server would answer that, too.
            _body("instance-id", *self._get("instance-id"))
            self._is_ec2 = True
        if spot := self._optional("spot/instance-action", self._Action):
            yield Event(f"spot instance: {spot.action}", _time_or_none(spot.time))
        for event in self._optional("events/maintenance/scheduled", list[Aws._Scheduled]) or ():
            if event.code in self.STOPPING and event.state == "active" and not event.is_of_network():
                yield Event(event.code, _parse_event_time(event.not_before))

    def _optional[T](self, page: str, kind: type[T]) -> T | None:
        status, body = self._get(page)
        return None if status == 404 else _decoded(page, _body(page, status, body), kind)

    def _get(self, page: str) -> tuple[int, str]:
        def ask() -> tuple[int, str]:
            headers = {"X-aws-ec2-metadata-token": self._token} if self._token else {}
            return fetch(f"{self._address}/meta-data/{page}", headers)

        status, body = ask()
        if status != 401:
            return status, body
        if why_not := self._renew_token():
            raise AnswerError(
                f"it requires a token but did not issue one ({why_not}); in a container, raise the instance's "
                "HttpPutResponseHopLimit to 2"
            )
        return ask()

    def _renew_token(self) -> str:
        """Fetches an IMDSv2 token. Returns the reason on failure, otherwise "". IMDSv1 works without a token."""
        self._token = ""
        try:
            status, body = fetch(f"{self._address}/api/token", {"X-aws-ec2-metadata-token-ttl-seconds": "21600"}, "PUT")
        except (OSError, http.client.HTTPException) as error:
            return str(error)
        if status != 200:
            return f"status {status}"
        self._token = body.strip()
        return ""


class Google:
    """Compute Engine: preemption, and host maintenance that stops the machine. Neither notice has a time."""

    PREEMPTION = 150.0
    """Maximum seconds left after a preemption notice: an optional notice period of 120, plus 30 to shut down."""
    MAINTENANCE = 60.0
    MAINTENANCE_WITH_GPUS = 3_600.0

    def __init__(self, address: str, *, has_gpus: bool) -> None:
        self._address = f"{address}/computeMetadata/v1/instance"
        self._ahead = self.MAINTENANCE_WITH_GPUS if has_gpus else self.MAINTENANCE
        self._earliest_stop: float | None = None
        """Earliest time of a maintenance stop, based on the last reply without a notice; None before such a reply."""

    def events(self, now: float) -> Iterator[Event]:
        """Yields the pending preemption and maintenance events, most urgent first."""
        preempted = self._get("preempted")
        if preempted == "TRUE":
            yield Event("preempted", now + self.PREEMPTION, may_be_sooner=True)
        elif preempted != "FALSE":
            raise AnswerError("the 'preempted' endpoint returned neither TRUE nor FALSE")
        maintenance = self._get("maintenance-event")
        if maintenance.startswith("TERMINATE"):
            yield Event(maintenance, self._earliest_stop)
        else:
            self._earliest_stop = now + self._ahead

    def _get(self, page: str) -> str:
        return _body(page, *fetch(f"{self._address}/{page}", {"Metadata-Flavor": "Google"}))


class Azure:
    """Azure Scheduled Events. The service also lists events of other VMs in the scale set or availability set."""

    STOPPING = ("Preempt", "Terminate", "Redeploy", "Reboot")
    """The event types that stop the machine, most urgent first."""
    FIRST_TIMEOUT = 130.0
    """Timeout in seconds for the first request, which enables the service and may take two minutes."""

    class _Scheduled(msgspec.Struct, rename="pascal"):
        event_id: str
        event_type: str
        event_status: str
        resources: list[str]
        not_before: str = ""

    def __init__(self, address: str) -> None:
        self._address = f"{address}/metadata"
        self._name = ""
        self._over: set[str] | None = None
        """Events that had started before the first answer. A reboot is still listed for a while after it."""

    def events(self, now: float) -> Iterator[Event]:
        """Yields the scheduled or newly started events that stop this machine, most urgent first."""
        # Events name the machine as Azure does, which need not be its host name.
        self._name = self._name or self._get("instance/compute/name", "api-version=2021-02-01&format=text")
        body = self._get("scheduledevents", "api-version=2020-07-01", self.FIRST_TIMEOUT if self._over is None else 0.0)
        listed = _decoded("scheduledevents", body, _AzureDocument).events
        if self._over is None:
            self._over = {event.event_id for event in listed if event.event_status == "Started"}
        own = [event for event in listed if self._name.lower() in map(str.lower, event.resources)]
        for event in (event for kind in self.STOPPING for event in own if event.event_type == kind):
            if event.event_status == "Scheduled":
                read = _time_or_none if event.event_type == "Preempt" else _parse_event_time
                yield Event(event.event_type, read(event.not_before))
            elif event.event_status == "Started" and event.event_id not in self._over:
                yield Event(event.event_type)

    def _get(self, page: str, query: str, timeout: float = 0.0) -> str:
        return _body(page, *fetch(f"{self._address}/{page}?{query}", {"Metadata": "true"}, timeout=timeout))


class _AzureDocument(msgspec.Struct, rename="pascal"):
    events: list[Azure._Scheduled]


def fetch(url: str, headers: Mapping[str, str], method: str = "GET", *, timeout: float = 0.0) -> tuple[int, str]:
    """Sends an HTTP request and returns the status and as much of the body as arrives in time.

    ``timeout`` is in seconds and defaults to ``TIMEOUT``.

    Raises:
        OSError: there is no answer.
        http.client.HTTPException: the answer is not HTTP.
    """
    # No proxy is used, because it would answer for its own host.
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    request = urllib.request.Request(url, headers=dict(headers), method=method)
    try:
        with opener.open(request, timeout=timeout or TIMEOUT) as response:
            return response.status, _read(response).decode(errors="replace")
    except urllib.error.HTTPError as error:
        error.close()
        return error.code, ""


def _read(response: http.client.HTTPResponse) -> bytes:
    """Reads a response body with a deadline, so that a slow or endless response cannot delay a notice forever."""
    deadline = time.monotonic() + TIMEOUT
    body = response.read1(LONGEST_ANSWER)
    try:
        while time.monotonic() < deadline and (more := response.read1(LONGEST_ANSWER - len(body))):
            body += more
    except TimeoutError:
        pass
    return body


def _body(page: str, status: int, body: str) -> str:
    if status != 200:
        raise AnswerError(f"it answers {page} with status {status}")
    return body.strip()


def _decoded[T](page: str, body: str, kind: type[T]) -> T:
    try:
        return msgspec.json.decode(body, type=kind)
    except msgspec.DecodeError as error:
        raise AnswerError(f"its answer to {page} can't be read ({error})") from None


def _time_or_none(text: str) -> float | None:
    """The Unix time of ``2027-01-21T09:00:43Z`` or ``Thu, 21 Jan 2027 09:00:43 GMT``; None for other texts."""
    for parse in (datetime.fromisoformat, parsedate_to_datetime):
        try:
            return float(parse(text).timestamp())
        except ValueError:
            continue
    return None


def _parse_event_time(text: str) -> float:
    """Parses an event's time. Raises AnswerError on failure, since an event weeks away must not count as imminent."""
    at = _time_or_none(text)
    if at is None:
        raise AnswerError(f"the time of an event can't be read: {text!r}")
    return at
