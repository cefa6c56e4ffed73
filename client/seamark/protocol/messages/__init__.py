"""All messages: their fields, senders, receivers and answers. Import messages from here."""

from __future__ import annotations

from seamark.protocol.messages.accounts import *
from seamark.protocol.messages.advice import *
from seamark.protocol.messages.answers import *
from seamark.protocol.messages.base import *
from seamark.protocol.messages.base import Message, by_number
from seamark.protocol.messages.checks import *
from seamark.protocol.messages.decisions import *
from seamark.protocol.messages.events import *
from seamark.protocol.messages.jobs import *
from seamark.protocol.messages.logs import *
from seamark.protocol.messages.nodes import *
from seamark.protocol.messages.operators import *
from seamark.protocol.messages.pace import *
from seamark.protocol.messages.protection import *
from seamark.protocol.messages.ranks import *
from seamark.protocol.messages.replicas import *
from seamark.protocol.messages.reports import *
from seamark.protocol.messages.shards import *
from seamark.protocol.messages.spares import *
from seamark.protocol.messages.verdicts import *
from seamark.protocol.messages.waits import *
from seamark.protocol.messages.workers import *

TYPES: dict[int, type[Message]] = by_number(Message)
"""Message types by their number in the header."""
