"""Recognizes the exceptions that an outage of the network or of storage causes (docs/train/restarts.md).

An exception and its causes are read from the nearest to the furthest, and the first that says anything decides: by its
HTTP status, its errno or one of its base classes. Classes are matched by name, so no library is imported. A DataLoader
re-raises the exception of a worker as the text of a traceback, which is read by the same rule.
"""

from __future__ import annotations

import errno
import re
import socket
import sys
from collections.abc import Iterator
from contextlib import suppress
from typing import NamedTuple

PASSING_STATUSES = frozenset({408, 429, *range(500, 600)})
PASSING_ERRNOS = frozenset(
    {
        *(errno.ECONNABORTED, errno.ECONNREFUSED, errno.ECONNRESET, errno.EPIPE, errno.ESHUTDOWN, errno.ETIMEDOUT),
        *(errno.EHOSTDOWN, errno.EHOSTUNREACH, errno.ENETDOWN, errno.ENETRESET, errno.ENETUNREACH, socket.EAI_AGAIN),
        *(errno.ECOMM, errno.EIO, errno.ENOLINK, errno.ENOTCONN, errno.EREMOTEIO, errno.ESTALE),
    }
)
PASSING_CLASSES = frozenset(
    {
        # Python has these names, and requests, urllib3 and botocore have classes of their own with some of them.
        *("ConnectionError", "TimeoutError", "IncompleteRead", "ContentTooShortError", "SSLEOFError"),
        *("Timeout", "ChunkedEncodingError", "ProtocolError"),  # requests and urllib3
        *("TimeoutException", "NetworkError", "RemoteProtocolError"),  # httpx
        *("ClientConnectionError", "ClientPayloadError"),  # aiohttp
        *("HTTPClientError", "IncompleteReadError"),  # botocore
    }
)
FULL_DISK = frozenset({errno.ENOSPC, errno.EDQUOT})
UNKNOWN_NAME = frozenset({socket.EAI_NONAME, socket.EAI_NODATA})
MISCONFIGURATIONS = frozenset({"SSLCertVerificationError", "OfflineModeIsEnabled", "LocalProtocolError"})
"""Like an unknown host name, these reach the script as connection errors, but waiting does not cure them."""
NO_OUTAGES = frozenset({"KeyboardInterrupt", "RestartAbort", "DistError"})
"""Requests to stop, and the errors of ``torch.distributed``, which follow from the failure of another rank."""
BUGS = frozenset({"ArithmeticError", "AttributeError", "LookupError", "NameError", "SyntaxError", "TypeError"})
"""These have nothing to do with an exception that was being handled, unless they were raised ``from`` it."""
LONGEST_MESSAGE = 4_096

_STATUS = re.compile(
    r"HTTP Error (\d{3})\b|\b(\d{3}) (?:Client|Server) Error|(?:Client|Server) error '(\d{3}) |"
    r"\b(\d{3}), message=.*, url=|An error occurred \((\d{3})\)|too many (\d{3}) error responses"
)
_BUSY_SERVICE = re.compile(
    r"An error occurred \((SlowDown|InternalError|ServiceUnavailable|RequestTimeout|Throttling|TooManyRequests)\w*\)"
)
"""botocore's message has a code in place of the status, and AWS sends some of these codes with status 400."""
_ERRNO = re.compile(r"\[Errno (-?\d{1,4})\]|\(os error (\d{1,4})\)")
_LOST_PROCESS = re.compile(r"DataLoader worker \(pid|gloo/transport")
"""The connection errors behind these messages come from a process of the job that has died."""
_TRACEBACK = "Traceback (most recent call last):"
_LINK = re.compile(r"\n+(The above exception was the direct cause|During handling of the above exception).*\n+")
_RAISED = re.compile(r"^(?:(?: .*\n)+|Original |\A)([^\W\d][\w.<>]*)(?:: |$)", re.MULTILINE)
"""Matches the frames of a traceback, if it has any, and the name of the exception that follows them."""


class Raised(NamedTuple):
    """One exception of a chain.

    Attributes:
        classes: the names of its class and of the base classes.
        status, errno: the values of its attributes; 0 if it has none.
        is_wrapper: it was raised ``from`` the next exception, and not only while that one was handled.
    """

    name: str
    classes: frozenset[str]
    message: str
    status: int = 0
    errno: int = 0
    is_wrapper: bool = False


def outage_in(error: BaseException) -> str:
    """Returns the name and message of the exception that shows ``error`` to come from an outage, or an empty string.

    An exception group comes from an outage if one of its members does.
    """
    chain = list(_chain(error))
    for position, raised in enumerate(chain):
        if isinstance(raised, BaseExceptionGroup):
            return next(filter(None, map(outage_in, raised.exceptions)), "")
        passes = _passes(raised)
        if passes is None and raised.classes & BUGS and not raised.is_wrapper:
            return ""
        if passes is not None:
            causes = [cause for cause in chain[position:] if isinstance(cause, Raised)]
            if not passes or any(map(_is_misconfiguration, causes)):
                return ""
            return ": ".join(filter(None, [raised.name, raised.message.strip().partition("\n")[0]]))
    return ""


def _passes(raised: Raised) -> bool | None:
    """Whether this exception alone points to an outage; None if only its cause can tell."""
    if raised.classes & NO_OUTAGES or _LOST_PROCESS.search(raised.message) or _errno(raised) in FULL_DISK:
        return False
    if _BUSY_SERVICE.search(raised.message):
        return True
    if (status := raised.status or _number(_STATUS, raised.message)) >= 400:
        return status in PASSING_STATUSES
    return True if _errno(raised) in PASSING_ERRNOS or raised.classes & PASSING_CLASSES else None


def _is_misconfiguration(raised: Raised) -> bool:
    is_untrusted = "CERTIFICATE_VERIFY_FAILED" in raised.message
    return is_untrusted or bool(raised.classes & MISCONFIGURATIONS) or _errno(raised) in UNKNOWN_NAME


def _errno(raised: Raised) -> int:
    return raised.errno or _number(_ERRNO, raised.message)


def _number(pattern: re.Pattern[str], message: str) -> int:
    found = pattern.search(message)
    return int(found[found.lastindex or 0]) if found else 0


def _chain(first: BaseException) -> Iterator[Raised | BaseExceptionGroup[BaseException]]:
    """Yields an exception and its causes, nearest first, up to a group or a traceback in a message."""
    seen: set[int] = set()
    error: BaseException | None = first
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        if isinstance(error, BaseExceptionGroup):
            yield error
            return
        message = _message(error)
        if _TRACEBACK in message and (quoted := _in_traceback(message)):
            yield from quoted
            return
        kind, number = type(error), error.errno if isinstance(error, OSError) else 0
        name = f"{kind.__module__}.{kind.__qualname__}".removeprefix("builtins.").removeprefix("__main__.")
        number = number if isinstance(number, int) else 0
        yield Raised(name, _names(kind), message[:LONGEST_MESSAGE], _status(error), number, error.__suppress_context__)
        error = error.__cause__ if error.__suppress_context__ else error.__context__


def _message(error: BaseException) -> str:
    # A class that a DataLoader has rebuilt from a text may lack the attributes that its __str__ needs.
    with suppress(Exception):
        if _TRACEBACK in (text := str(error)) or _TRACEBACK not in repr(error.args):
            return text
    return "\n".join(argument for argument in error.args if isinstance(argument, str))


def _status(error: BaseException) -> int:
    """The HTTP status that an exception or its response carries; 0 if there is none."""
    with suppress(Exception):
        response = getattr(error, "response", None)
        if isinstance(response, dict):
            return int(response["ResponseMetadata"]["HTTPStatusCode"])
        for owner in () if isinstance(error, SystemExit) else (error, response):
            for name in ("status_code", "status", "code"):
                if isinstance(status := getattr(owner, name, None), int) and 100 <= status < 600:
                    return status
    return 0


def _in_traceback(text: str) -> list[Raised]:
    """Returns the exceptions in the text of a traceback, nearest first."""
    parts = _LINK.split(text)
    chain = []
    for link, part in zip(["", *parts[1::2]], parts[::2], strict=True):
        # The message of a re-raised exception has a traceback too, and the last one is the original.
        if found := [*_RAISED.finditer(part)]:
            name, message = found[-1][1], part[found[-1].end() :][:LONGEST_MESSAGE]
            chain.append(Raised(name, _classes_of(name), message, is_wrapper="direct cause" in link))
    return chain[::-1]


def _classes_of(name: str) -> frozenset[str]:
    """The names of a class and of its bases, given its name in a traceback. Only imported modules are searched."""
    module, _, own = name.rpartition(".")
    places = [module] if module and module != "__mp_main__" else ["builtins", "__main__"]
    kinds = (getattr(sys.modules.get(place), "__dict__", {}).get(own) for place in places)
    return next((_names(kind) for kind in kinds if isinstance(kind, type)), frozenset({own}))


def _names(kind: type) -> frozenset[str]:
    return frozenset(base.__name__ for base in kind.__mro__)
