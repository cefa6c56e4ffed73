"""Decides which of a job's arguments and environment variables Seamark may print or store. It does no I/O.

Nothing tells a secret from another random text. So a value counts as secret unless it is known to be *plain*: a path,
or words and numbers that nothing calls a secret.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from seamark._base.shell import shell_word

HIDDEN = "<hidden>"
"""Stands for a value in a printed command. A shell refuses to run it."""
SHORTEST_SECRET = 8
SECRET_NAME = re.compile(
    r"(?i)(.*[-_.])?((api)?key|token|(ssh)?pass|credentials?|auth)|.*[-_.]pwd|.*(secret|passw(or)?d|passphrase).*"
)
"""The name of a variable or an option whose value is a secret, whatever it looks like."""
TOKEN = re.compile(rf"[\w.+/~%-]{{{SHORTEST_SECRET},}}")
"""What a script may take out of a longer value, such as an address or JSON."""

_KEY_OF_DATA = re.compile(r"(?!.*(api|access|secret|pass)).*key [a-z_]+", re.IGNORECASE)
"""A name and its value, as in ``--input_key prompt``."""
_PATH = re.compile(r"(~|\.\.?)?/[a-z][a-z0-9_-]*/[^@=]*")
_WORD = re.compile(r"([A-Z]?[a-z]{0,20}|[A-Z]{1,12})\d{0,8}[A-Za-z]?")
_CREDENTIALS = re.compile(r"[@={]|\b(?i:bearer|basic|token|secret|password)\b")
_OPTION = re.compile(r"--[A-Za-z][\w.-]*|-[a-z][a-z_-]*")
_ASSIGNMENT = re.compile(r"([-+~]*[A-Za-z_][\w./@-]*)=(?=[^=])")
_NUMBER = re.compile(r"[-+]?[\d.]{1,14}(e[-+]?\d+)?")
_DIGEST = re.compile(r"<sha256:[0-9a-f]{8}>")
_OF_THE_JOB = re.compile(r".*(_ID|NAME)|SEAMARK_(?!.*SECRET).*|SLURM_(?!JWT).*")
"""The variables that name a job or a host. The next job has other values, but a saved text has to keep these."""


class _Argument(NamedTuple):
    """A word of a command: ``label`` is an option or the start of an assignment, and ``name`` is that of ``value``."""

    label: str
    name: str
    value: str


def has_secret_name(name: str, value: str) -> bool:
    """Whether the name of a variable or an option says that its value is a secret."""
    return bool(SECRET_NAME.fullmatch(name)) and not _KEY_OF_DATA.fullmatch(f"{name} {value}")


def is_plain(value: str, name: str = "") -> bool:
    """Whether the value of a variable or an option is known to be no secret."""
    if not value or _PATH.fullmatch(value):
        return True
    if has_secret_name(name, value) or _CREDENTIALS.search(value):
        return False
    return bool(_NUMBER.fullmatch(value)) or all(map(_WORD.fullmatch, re.findall(r"[A-Za-z0-9]+", value)))


def shown_line(words: Sequence[str]) -> str:
    """Returns a script and its arguments as a line for a shell, with `HIDDEN` for each value that is not plain.

    Example:
        >>> shown_line(["train.py", "--lr", "0.1", "--weights=https://host/a?sig=1"])
        'train.py --lr 0.1 --weights=<hidden>'
    """
    return " ".join([*map(shell_word, words[:1]), *shown_arguments(words[1:])])


def shown_arguments(arguments: Sequence[str]) -> list[str]:
    """Returns each argument as `shown_line` writes it."""
    return [
        shell_word(label + value) if is_plain(value, name) and not has_digest(value) else _hidden(label)
        for label, name, value in _parsed(arguments)
    ]


def stored_arguments(arguments: Sequence[str]) -> list[str]:
    """Returns the arguments with a digest for each value, except numbers and plain values too short for a secret.

    Equal arguments have equal results, and a result stays as it is.
    """
    return [label + _stored(name, value) for label, name, value in _parsed(arguments)]


def has_digest(argument: str) -> bool:
    """Whether `stored_arguments` has replaced the value of an argument."""
    return bool(_DIGEST.search(argument))


def named_values(environ: Mapping[str, str], arguments: Sequence[str]) -> Iterator[tuple[str, str]]:
    """Yields the name and the value of each variable and argument. A positional argument has an empty name."""
    yield from environ.items()
    yield from ((name, value) for _, name, value in _parsed(arguments) if value)


def possible_secrets(environ: Mapping[str, str], arguments: Sequence[str]) -> dict[str, str]:
    """Returns the values that are not plain, and the tokens in them, each by a name that another job finds again."""
    found: dict[str, str] = {}
    for source, value in values_by_source(environ, arguments).items():
        name = source.partition(" ")[0]
        # The words in a long secret, such as the keys of its JSON, may be anywhere else too.
        is_secret = not is_plain(value, "" if " part " in source else name)
        if is_secret and len(value) >= SHORTEST_SECRET and not _OF_THE_JOB.fullmatch(name):
            found[source] = value
    return found


def values_by_source(environ: Mapping[str, str], arguments: Sequence[str]) -> dict[str, str]:
    """Returns all values, and then the tokens in them, by names such as "HF_TOKEN" or "--data #2 part 1"."""
    values: dict[str, str] = {}
    counts: dict[str, int] = {}
    for name, value in named_values(environ, arguments):
        counts[name] = counts.get(name, 0) + 1
        values[name if name and counts[name] == 1 else f"{name or 'argument'} #{counts[name]}"] = value
    for source, value in list(values.items()):
        if not _PATH.fullmatch(value):
            tokens = (token for token in TOKEN.findall(value) if token != value)
            values |= {f"{source} part {number}": token for number, token in enumerate(tokens, 1)}
    return values


def _parsed(arguments: Sequence[str]) -> Iterator[_Argument]:
    option = ""
    for word in arguments:
        if _OPTION.fullmatch(word):
            option = word
            yield _Argument(word, "", "")
            continue
        assignment = _ASSIGNMENT.match(word)
        if assignment and (word.startswith("-") or not has_secret_name(option, word)):
            yield _Argument(assignment[0], assignment[1], word[assignment.end() :])
        else:
            yield _Argument("", option, word)
        option = ""


def _hidden(label: str) -> str:
    return (label and shell_word(label)) + HIDDEN


def _stored(name: str, value: str) -> str:
    is_small = len(value) < SHORTEST_SECRET or _NUMBER.fullmatch(value)
    if (is_small and is_plain(value, name) and value.isprintable()) or _DIGEST.fullmatch(value):
        return value
    return f"<sha256:{hashlib.sha256(ascii(value).encode()).hexdigest()[:8]}>"
