"""Analyzes bytecode to detect whether a function is in a loop that makes no progress.

In general, an infinite loop can't be distinguished from a long computation. Two cases are detected: a loop without an
exit, and a loop that only polls. Everything else counts as work.
"""

from __future__ import annotations

import bisect
import dis
import functools
import itertools
import re
from collections.abc import Iterable
from types import CodeType
from typing import NamedTuple

_ENDS = ("RETURN_", "RAISE_VARARGS", "RERAISE", "INTERPRETER_EXIT")
_JUMPS = ("JUMP_FORWARD", "JUMP_BACKWARD", "JUMP_BACKWARD_NO_INTERRUPT")
_EFFECTS = ("STORE_", "DELETE_", "YIELD_", "SEND", "FOR_ITER", "IMPORT_", "GET_A")
_CALLS = ("CALL", "CALL_FUNCTION_EX", "CALL_KW")
_LOADS = ("LOAD_GLOBAL", "LOAD_NAME", "LOAD_ATTR", "LOAD_METHOD", "LOAD_DEREF", "LOAD_FAST")
_END_BY_EXCEPTION = frozenset({"next", "__next__", "get_nowait", "popleft", "pop"})
"""Functions that end a loop by an exception when nothing is left, so a loop that calls them is not endless."""
_CHECKS = re.compile(
    "check|done|empty|exists|full|getenv|getmtime|is_(alive|completed|dir|file|set|success)|is(dir|file)|listdir|locked|"
    "monotonic|perf_counter|poll|qsize|query|ready|sleep|stat|time"
)
"""Names of functions that only check something, or sleep."""


class BytecodeLoop(NamedTuple):
    """A loop, by the offsets of its instructions."""

    body: frozenset[int]
    gets_nowhere: bool


class Function(NamedTuple):
    """The loops of a function."""

    offsets: list[int]
    """The offsets of the function's instructions."""
    ends: dict[int, int]
    """For each instruction, the one that unconditional jumps lead to."""
    loops: tuple[BytecodeLoop, ...]


def gets_nowhere(calls: Iterable[tuple[CodeType, int]]) -> bool:
    """Returns whether a thread is in an infinite loop or a polling loop.

    ``calls`` is its stack, as pairs of code object and instruction offset, innermost first.

    The innermost function with a loop decides. A loop that calls other Python functions counts as work, because they
    may end it by an exception, unless they only check something.
    """
    for code, offset in calls:
        function = analysed(code)
        # The offset of a call in progress may be that of its cache, after the instruction.
        instruction = function.offsets[bisect.bisect(function.offsets, offset) - 1]
        around = [loop for loop in function.loops if function.ends[instruction] in loop.body]
        if around:
            return min(around, key=lambda loop: len(loop.body)).gets_nowhere
        if not _CHECKS.fullmatch(code.co_name):
            return False
    return False


@functools.lru_cache(maxsize=256)
def analysed(code: CodeType) -> Function:
    """Find all loops of a function."""
    listing = [instruction for instruction in dis.get_instructions(code) if instruction.opname != "CACHE"]
    known = {instruction.offset: instruction for instruction in listing}
    following = dict(itertools.pairwise(known))
    ways = {offset: _follow_jumps(offset, known, following) for offset in known}
    ends = {offset: end for offset, (end, _) in ways.items()}
    nexts, heads = _graph(code, known, following, ways)
    before: dict[int, set[int]] = {offset: set() for offset in known}
    for offset, found in nexts.items():
        for successor in found:
            before[successor].add(offset)
    loops = []
    for head, sources in heads.items():
        body = _reaching(sources, head, before)
        inside = [known[offset] for offset in sorted(body)]
        exits = {successor for offset in body for successor in nexts[offset]} - body
        is_endless = not any(_leads_on(successor, body, nexts, known) for successor in exits) and not _can_end(inside)
        loops.append(BytecodeLoop(frozenset(body), is_endless or _only_checks(inside)))
    return Function(list(known), ends, tuple(loops))


def _follow_jumps(offset: int, known: dict[int, dis.Instruction], following: dict[int, int]) -> tuple[int, bool]:
    """Where unconditional jumps lead from here, and whether one of them goes backwards."""
    seen, back = {offset}, False
    while (jump := known[offset]).opname in (*_JUMPS, "NOP"):
        back = back or "BACKWARD" in jump.opname
        offset = int(jump.argval) if jump.opname in _JUMPS else following[offset]
        if offset in seen:
            return min(seen), True
        seen.add(offset)
    return offset, back


def _graph(
    code: CodeType, known: dict[int, dis.Instruction], following: dict[int, int], ways: dict[int, tuple[int, bool]]
) -> tuple[dict[int, set[int]], dict[int, set[int]]]:
    """The successors of each instruction, also by exceptions; and what jumps back to the head of each loop."""
    nexts: dict[int, set[int]] = {offset: set() for offset in known}
    heads: dict[int, set[int]] = {}
    for offset, instruction in known.items():
        if ways[offset] == (offset, True):
            # A jump to itself.
            nexts[offset], heads[offset] = {offset}, {offset}
        if ways[offset][0] != offset or offset in heads:
            continue
        targets = [following[offset]] if offset in following and not instruction.opname.startswith(_ENDS) else []
        if instruction.opcode in dis.hasjrel:
            targets.append(int(instruction.argval))
        for target in targets:
            end, back = ways[target]
            nexts[offset].add(end)
            if back or ("BACKWARD" in instruction.opname and target == instruction.argval):
                heads.setdefault(end, set()).add(offset)
    for entry in dis._parse_exception_table(code):  # type: ignore[attr-defined]
        for offset in known:
            if entry.start <= offset < entry.end and ways[offset][0] == offset:
                nexts[offset].add(ways[entry.target][0])
    return nexts, heads


def _reaching(sources: set[int], head: int, before: dict[int, set[int]]) -> set[int]:
    """The loop's head, and all instructions from which a source can be reached without passing the head."""
    body, waiting = {head}, list(sources)
    while waiting:
        reached = waiting.pop()
        if reached not in body:
            body.add(reached)
            waiting += before[reached]
    return body


def _leads_on(start: int, body: set[int], nexts: dict[int, set[int]], known: dict[int, dis.Instruction]) -> bool:
    """Returns whether execution continues from offset ``start``, rather than only re-raising an exception."""
    seen, waiting = set(), [start]
    while waiting:
        reached = waiting.pop()
        if reached in body or known[reached].opname.startswith(("RETURN_", "RAISE_VARARGS")):
            return True
        if reached not in seen:
            seen.add(reached)
            waiting += nexts[reached]
    return False


def _can_end(inside: list[dis.Instruction]) -> bool:
    """Whether the loop yields to its caller, or can end by an exception of its own or of what it calls."""
    if any(instruction.opname.startswith(("YIELD_", "SEND")) for instruction in inside):
        return True
    return any(
        instruction.opname == "RAISE_VARARGS" or instruction.argval in _END_BY_EXCEPTION
        for instruction in inside
        if _has_name(instruction)
    )


def _has_name(instruction: dis.Instruction) -> bool:
    return instruction.opname == "RAISE_VARARGS" or instruction.opname.startswith(_LOADS)


def _only_checks(inside: list[dis.Instruction]) -> bool:
    """Whether the loop changes nothing, and calls only functions that check something or sleep."""
    if any(instruction.opname.startswith(_EFFECTS) for instruction in inside):
        return False
    # In ``os.path.exists`` only the last name can be that of the called function.
    names = [
        instruction
        for instruction, following in itertools.zip_longest(inside, inside[1:])
        if _has_name(instruction) and not (following is not None and following.opname in ("LOAD_ATTR", "LOAD_METHOD"))
    ]
    checks = [name for name in names if _CHECKS.fullmatch(str(name.argval))]
    others = [name for name in names if name not in checks and not name.opname.startswith(("LOAD_FAST", "LOAD_DEREF"))]
    return not others and sum(instruction.opname in _CALLS for instruction in inside) <= len(checks)
