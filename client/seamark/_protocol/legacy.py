"""Message formats that exist only for compatibility with older releases.

Release 0.1.0 refuses a message with an unknown field, which later releases ignore: ``Message.for_first_release`` leaves
such fields out. A message of an unknown type is dropped. So to and from releases up to 0.6.0, a ``RankReport``
travels as a ``SharedState`` of version 0, which changes no shared state, even in a coordinator that lacks the report.

Messages are imported late, because importing a worker's ``notices`` should not load them all.
"""

from __future__ import annotations

import json
import os
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import msgspec

if TYPE_CHECKING:
    from seamark._protocol.messages import AnyReport, Message, RankReport, SharedState, WorkerHello

FIRST = "0.1.0"
"""The only release that does not tell its number in the handshake."""
LONGEST_JSON = 65_536
"""The limit of ``SharedState.text``."""


def takes_new_fields(release: str) -> bool:
    """Whether a peer accepts messages and fields that are newer than release 0.1.0, whose ``release`` is empty."""
    return release not in ("", FIRST)


def as_shared_state(message: RankReport) -> SharedState:
    """Returns a report in the form that releases up to 0.6.0 take.

    The JSON is the whole report, so nothing is lost if only the agent between a rank and its coordinator is older.
    """
    from seamark._protocol.messages import SharedState
    from seamark._protocol.messages.advice import Note
    from seamark._protocol.messages.reports import HardwareReport
    from seamark._protocol.messages.verdicts import ResumeVerdict

    texts = {}
    match message.report:
        case Note(text=text) | ResumeVerdict(text=text, is_warning=True):
            # A coordinator before 0.6.0 knows no verdicts, and shows this text as a note.
            texts["notice"] = text
        case HardwareReport(evidence=evidence):
            texts["hardware_fault"] = evidence
    # After an upgrade, a running rank of 0.2.0 has this file beside its own messages, which have no such texts.
    texts = {field: text for field, text in texts.items() if field in SharedState.__struct_fields__}
    body = json.dumps(msgspec.to_builtins(message.report))
    if len(body) > LONGEST_JSON and texts:
        body = ""
    return SharedState(message.job, message.member, message.incarnation, 0, body, **texts)


def in_present_form(message: Message) -> Message:
    """Returns the ``RankReport`` that a ``SharedState`` stands for, and any other message as it is."""
    from seamark._protocol.messages import RankReport, SharedState

    if not isinstance(message, SharedState) or message.version:
        return message
    report = _report_in(message)
    return message if report is None else RankReport(message.job, message.member, message.incarnation, report)


def _report_in(message: SharedState) -> AnyReport | None:
    from seamark._protocol import messages

    if message.hardware_fault:
        return messages.HardwareReport(message.hardware_fault)
    # Releases up to 0.6.0 don't name the kind, so the first one fits whose required fields are there.
    kinds: tuple[Any, ...] = (
        messages.AnyReport,
        messages.OutageReport,
        messages.ResumeVerdict,
        messages.LossReport,
        messages.ErrorReport,
        messages.DrillReport,
        messages.TrainingReport,
        messages.SaveReport,
    )
    for kind in kinds:
        with suppress(msgspec.DecodeError, RecursionError):
            report: AnyReport = msgspec.json.decode(message.text, type=kind)
            return report
    return messages.Note(message.notice) if message.notice else None


def receipt_request(job: str, member: str, incarnation: str) -> WorkerHello:
    """Returns a request whose reply confirms that the messages sent before it have arrived.

    It is a ``WorkerHello``, which agents of all releases answer. An agent treats it as an introduction only if it comes
    from the worker's own socket.
    """
    from seamark._protocol.messages import WorkerHello

    return WorkerHello(job, member, incarnation, os.getpid(), wrapped=False)
