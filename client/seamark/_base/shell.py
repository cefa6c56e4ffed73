"""Writes the commands that messages suggest, so that they can be pasted into a shell. It does no I/O."""

from __future__ import annotations

import os
import shlex
from collections.abc import Iterable

# Inside $'...', an interactive bash takes \' for the end of the quotation, and then expands a "!".
ESCAPES = {"\\": r"\\", "\n": r"\n", "\t": r"\t", "\r": r"\r", "'": r"\x27"}


def shell_command(words: Iterable[str | os.PathLike[str]]) -> str:
    """Returns one line of printable characters that a shell splits into exactly these words.

    Only a word with an unprintable character is written as ``$'...'``, which bash and zsh know, but dash does not.
    """
    return " ".join(map(shell_word, words))


def shell_word(word: str | os.PathLike[str]) -> str:
    """Returns one word as `shell_command` writes it."""
    text = os.fspath(word)
    if text.isprintable():
        return shlex.quote(text)
    return "$'" + "".join(map(_escaped, text)) + "'"


def seamark_command(command: str, name: str, *options: str) -> str:
    """Returns the line for a ``seamark`` command whose argument is ``name``, such as that of a job or a node.

    Example:
        >>> seamark_command("why", "my job", "--json")
        "seamark why 'my job' --json"
        >>> seamark_command("why", "-1", "--json")
        'seamark why --json -- -1'
    """
    arguments = [*options, "--", name] if name.startswith("-") else [name, *options]
    return shell_command(["seamark", *command.split(), *arguments])


def _escaped(char: str) -> str:
    if char in ESCAPES:
        return ESCAPES[char]
    if char.isprintable():
        return char
    # Python gives an argument's bytes that are no UTF-8 as these surrogates.
    errors = "surrogateescape" if "\udc80" <= char <= "\udcff" else "surrogatepass"
    return "".join(f"\\x{byte:02x}" for byte in char.encode(errors=errors))
