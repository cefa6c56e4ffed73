"""All messages: their fields, senders, receivers and answers. Import messages from here."""

from __future__ import annotations

from seamark._protocol.messages.accounts import *
from seamark._protocol.messages.advice import *
from seamark._protocol.messages.answers import *
from seamark._protocol.messages.base import *
from seamark._protocol.messages.base import Message, by_number
from seamark._protocol.messages.checks import *
from seamark._protocol.messages.decisions import *
from seamark._protocol.messages.events import *
from seamark._protocol.messages.jobs import *
from seamark._protocol.messages.logs import *
from seamark._protocol.messages.nodes import *
from seamark._protocol.messages.operators import *
from seamark._protocol.messages.pace import *
from seamark._protocol.messages.protection import *
from seamark._protocol.messages.ranks import *
from seamark._protocol.messages.replicas import *
from seamark._protocol.messages.reports import *
from seamark._protocol.messages.shards import *
from seamark._protocol.messages.spares import *
from seamark._protocol.messages.verdicts import *
from seamark._protocol.messages.waits import *
from seamark._protocol.messages.workers import *

TYPES: dict[int, type[Message]] = by_number(Message)
"""Message types by their number in the header."""
