"""Builds the command lines that the closing lines of a job suggest. It does no I/O."""

from __future__ import annotations

import itertools
import os
import re
from collections.abc import Iterator, Sequence

from seamark._base.job_settings import LEAVE_OUT
from seamark._base.passwords import without_passwords
from seamark._base.secret_values import HIDDEN, shown_line
from seamark._base.shell import shell_word

LONGEST_COMMAND = 1_000
ONCE = ("--from-scratch", "--drill")
"""The flags that would delete the state, or bring back the failure after a restore."""
BATCH_OPTION = re.compile(r"((per_(device|gpu)|device|micro|train)_)*(batch(_?size)?|bs)")
ACCUMULATION_OPTION = re.compile(r"(grad(ient)?_)?accum(ulat(e|ion))?(_grad)?(_(steps|batches|iters?))?")
"""Match the usual names of a script's options for the batch size of a rank, and for the batches of an update."""


def command_line(argv: Sequence[str], script_words: int) -> str:
    """Returns ``argv`` as a line for a shell, or an empty string if it is too long.

    The last ``script_words`` are the script and its arguments. Their possible secrets are hidden, and so are the values
    of ``--env``, since the output is often logged.
    """
    program = os.path.basename(argv[0])
    start = len(argv) - script_words
    own = itertools.starmap(_shown_option, itertools.pairwise(argv[:start]))
    text = " ".join([shell_word("seamark" if program.endswith(".py") else program), *own, shown_line(argv[start:])])
    return "" if len(text) > LONGEST_COMMAND else text


def _shown_option(before: str, word: str) -> str:
    option = "--env=" if word.startswith("--env=") else ""
    name = word.removeprefix(option).partition("=")[0]
    if (option or before == "--env") and name != LEAVE_OUT.name:
        return shell_word(f"{option}{name}=") + HIDDEN
    return shell_word(without_passwords(word))


def with_options(argv: Sequence[str], script_words: int, options: Sequence[str]) -> list[str]:
    """Returns the arguments of ``seamark run`` with ``options``, and without those that would work against them.

    The last ``script_words`` are the script and its arguments, which stay as they are.
    """
    start, end = argv.index("run") + 1, len(argv) - script_words
    words, replaced = argv[start:end], {"--resume-from"}.intersection(options)
    is_leaving_out = any(option.startswith(f"{LEAVE_OUT}=") for option in options)
    # Beside --resume-from, the step is a part of the run's identity.
    has_parent = not replaced and any(_name_of(word) == "--resume-from" for word in words)
    replaced |= set() if has_parent else {"--resume-step"}
    return [*argv[:start], *options, *_kept(words, replaced, is_leaving_out=is_leaving_out), *argv[end:]]


def without_parent(argv: Sequence[str], script_words: int) -> list[str]:
    """Returns the arguments of ``seamark run`` without ``--resume-from``; empty if they don't have it."""
    start = argv.index("run") + 1
    end = len(argv) - script_words
    if all(_name_of(word) != "--resume-from" for word in argv[start:end]):
        return []
    return [*argv[:start], *_kept(argv[start:end], {"--resume-from"}, is_leaving_out=False), *argv[end:]]


def with_half_batch(argv: Sequence[str], script_words: int) -> list[str]:
    """Returns ``argv`` with half the batch size and twice the accumulation, if the script's arguments have both.

    Otherwise they stay as they are, because only the script knows its options. So they do for an odd batch size.
    """
    words = list(argv)
    start = len(words) - script_words
    batches = list(_numbers_of(BATCH_OPTION, words, start))
    accumulations = list(_numbers_of(ACCUMULATION_OPTION, words, start))
    if len(batches) != 1 or len(accumulations) != 1 or batches[0][1] % 2:
        return words
    for (index, number), factor in ((batches[0], 0.5), (accumulations[0], 2)):
        name, equals, _ = words[index].rpartition("=")
        words[index] = f"{name}{equals}{int(number * factor)}"
    return words


def _numbers_of(option: re.Pattern[str], words: Sequence[str], start: int) -> Iterator[tuple[int, int]]:
    """Yields the index and the positive value of each ``--option N``, ``--option=N`` or ``group.option=N``."""
    for index in range(start, len(words)):
        name, equals, value = words[index].rpartition("=")
        if not equals and words[index - 1].startswith("--"):
            name = words[index - 1]
        name = name.lstrip("-+").rpartition(".")[2].replace("-", "_").lower()
        if option.fullmatch(name) and re.fullmatch(r"[1-9][0-9]{0,8}", value):
            yield index, int(value)


def _name_of(word: str) -> str:
    return word.partition("=")[0].replace("_", "-")


def _kept(words: Sequence[str], replaced: set[str], *, is_leaving_out: bool) -> Iterator[str]:
    rest = list(words)
    while rest:
        word = rest.pop(0)
        _, equals, value = word.partition("=")
        name, value = _name_of(word), value if equals else "".join(rest[:1])
        if name in replaced or (name == "--env" and is_leaving_out and value.startswith(f"{LEAVE_OUT}=")):
            rest = rest if equals else rest[1:]
        elif name not in ONCE:
            yield word
