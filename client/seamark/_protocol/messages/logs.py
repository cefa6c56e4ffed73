"""The output of a job's ranks, which the agents of its nodes read for ``seamark logs`` on another host.

No message names a path: an agent finds the files of a job by its own record of the job's log directory.
"""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from seamark._protocol.messages.base import Count, Duration, Message, Moment, Name, Part, Short, Text

LOG_PIECE = 49_152
"""The maximum number of log bytes in one message."""
STREAM_CHANGES = 2_048
"""The maximum number of switches between stdout and stderr in one message."""
Output = Annotated[str, Meta(max_length=LOG_PIECE)]
"""Bytes of a log as text: those that are not UTF-8 are surrogate escapes, so ``encode(errors="surrogateescape")``
returns the bytes."""
Newest = Annotated[int, Meta(ge=-1, le=2**53)]


class RankLog(Part, frozen=True):
    """The log of a rank in one generation."""

    rank: Count
    generation: Count
    node: Name
    size: Count
    """The length of the log, whose start may have been deleted since it was written."""
    written_at: Moment
    """Unix time of the last line."""
    identity: Short = ""
    """An identifier of the file that is equal on all nodes that share the log directory."""


class ListLogs(Message, frozen=True):
    """An operator asks which logs a job has. The coordinator asks the agents of all its nodes.

    ``newest``: only the newest logs of each present rank, to see which ones have grown. ``ranks``: those that have
    their slots on the node, set by the coordinator. Several nodes may share a log directory, so an agent lists only a
    few others.

    ``reader`` identifies a command that prints all output. The agents keep what it has not read, until it ``is_done``.
    A higher ``round`` says that it has read all that the previous answer listed.
    """

    type_id = 103
    direction = "operator -> coordinator -> agent"
    answer = "LogList | Refused"
    request: Count
    job: Name
    newest: bool = False
    ranks: list[Count] = []
    reader: Short = ""
    round: Count = 0
    is_done: bool = False


class LogList(Message, frozen=True):
    """The logs of a job, on the node of an agent or on all nodes, by rank and generation."""

    type_id = 104
    direction = "agent -> coordinator -> operator"
    request: Count
    job: Name
    files: list[RankLog]
    node: Short = ""
    """The node whose agent answers; empty in the coordinator's answer for all nodes."""
    missing: dict[Name, Text] = {}
    """By node: why its logs are not in the list."""


class ReadLog(Message, frozen=True):
    """An operator asks for a piece of a rank's log; the agent of its node reads it.

    ``generation``: -1 is the newest one. ``offset``: where the piece begins. With -1 it has the last ``most`` bytes, or
    begins with the last ``lines`` lines. ``place``: the node that has the file (``RankLog.node``); empty: the node on
    which the rank has its slot.
    """

    type_id = 105
    direction = "operator -> coordinator -> agent"
    answer = "LogPiece | Refused"
    request: Count
    job: Name
    rank: Count
    generation: Newest = -1
    offset: Newest = -1
    lines: Count = 0
    most: Annotated[int, Meta(ge=1, le=LOG_PIECE)] = LOG_PIECE
    place: Short = ""


class LogPiece(Message, frozen=True):
    """A piece of a rank's log. The next one begins at ``offset`` plus the bytes of ``text``.

    It may begin after the wanted offset, if the agent has deleted the beginning of the file, and at 0 if the file has
    become shorter.
    """

    type_id = 106
    direction = "agent -> coordinator -> operator"
    verbatim = True
    request: Count
    job: Name
    node: Name
    rank: Count
    generation: Count
    offset: Count
    size: Count
    """The length of the file."""
    text: Output
    problem: Text = ""
    """Why the agent can't read the log. The operator gets it as ``Refused``."""
    pause: Duration = 0.0
    """Seconds to wait before retrying if the read was throttled and returned nothing; otherwise 0."""
    stream_changes: Annotated[list[Count], Meta(max_length=STREAM_CHANGES)] = []
    """Byte offsets in ``text`` at which stderr output alternately starts and ends, where known."""
