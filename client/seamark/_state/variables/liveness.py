"""Liveness analysis on Python bytecode: finds the variables that a function may still read.

Snapshots omit dead variables, such as the last step's logits. The analysis matches words in opcode names, which stay
stable while opcode numbers and combinations change between Python releases.
"""

from __future__ import annotations

import bisect
import dis
import functools
from types import CodeType

NEVER_GOING_ON = ("RETURN_VALUE", "RETURN_CONST", "RAISE_VARARGS", "RERAISE", "JUMP_FORWARD", "JUMP_BACKWARD")
READING_ALL = frozenset({"locals", "globals", "eval", "exec"})
EVERYTHING = "*"
"""Marks all variables as live, for code that uses ``locals``, ``globals``, ``eval`` or ``exec``."""


@functools.cache
def live_names(code: CodeType, offset: int) -> frozenset[str]:
    """Returns the names of the variables that may be read after the instruction at ``offset``.

    If that instruction fetches a loop's next item, the iterator is assumed not to be exhausted.
    """
    instructions, following, live = _analysis(code)
    index = bisect.bisect_right([each.offset for each in instructions], offset) - 1
    after = following[index]
    if instructions[index].opname == "FOR_ITER":
        after = [other for other in after if instructions[other].offset != instructions[index].argval]
    return frozenset(code.co_freevars).union(*(live[other] for other in after))


@functools.cache
def bypassed_lines(code: CodeType, offset: int, first: int) -> frozenset[int]:
    """Returns the lines on no way from line ``first`` to ``offset``, such as those in another branch of an ``if``."""
    instructions = list(dis.get_instructions(code))
    lines = [each.positions and each.positions.lineno for each in instructions]
    preceding: list[list[int]] = [[] for _ in instructions]
    for index, others in enumerate(_following(code, instructions, may_swallow=True)):
        for other in others:
            preceding[other].append(index)
    todo = [bisect.bisect_right([each.offset for each in instructions], offset) - 1]
    passed = set[int]()
    while todo:
        index = todo.pop()
        if index not in passed and (lines[index] or first) >= first:
            passed.add(index)
            todo += preceding[index]
    return frozenset(filter(None, lines)) - {lines[index] for index in passed}


@functools.cache
def globals_of(code: CodeType) -> frozenset[str]:
    """The global variables that a function, or one inside of it, reads or sets."""
    own = (each.argval for each in dis.get_instructions(code) if "_GLOBAL" in each.opname)
    return frozenset(own).union(*(globals_of(inner) for inner in code.co_consts if isinstance(inner, CodeType)))


@functools.cache
def names_in(code: CodeType) -> frozenset[str]:
    """Returns the global and attribute names used by ``code`` and its nested functions.

    This is a superset of `globals_of`, and much faster to compute.
    """
    return frozenset(code.co_names).union(*(names_in(inner) for inner in code.co_consts if isinstance(inner, CodeType)))


@functools.cache
def _analysis(code: CodeType) -> tuple[list[dis.Instruction], list[list[int]], list[frozenset[str]]]:
    """The instructions, and for each: those that may follow it, and the names that are live before it."""
    instructions = list(dis.get_instructions(code))
    # If a "with" could swallow an exception, nothing that its block assigns would count as assigned.
    following = _following(code, instructions, may_swallow=False)
    uses = [_uses(each, code) for each in instructions]
    live: list[frozenset[str]] = [frozenset()] * len(instructions)
    has_changed = True
    while has_changed:
        has_changed = False
        for index in reversed(range(len(instructions))):
            (read, written), later = uses[index], [live[other] for other in following[index]]
            # Most instructions use no variable, and share the set of the next one.
            after = later[0] if len(later) == 1 else frozenset().union(*later)
            now = after - written | read if read or written else after
            has_changed |= len(now) != len(live[index])
            live[index] = now
    return instructions, following, live


def _following(code: CodeType, instructions: list[dis.Instruction], *, may_swallow: bool) -> list[list[int]]:
    offsets = [each.offset for each in instructions]
    following: list[list[int]] = []
    for index, each in enumerate(instructions):
        goes_on = not each.opname.startswith(NEVER_GOING_ON) and index + 1 < len(instructions)
        is_after_with = any(
            earlier.opname == "WITH_EXCEPT_START" for earlier in instructions[max(index - 2, 0) : index]
        )
        jumps = each.opcode in dis.hasjrel and (may_swallow or not is_after_with)
        targets = [bisect.bisect_left(offsets, each.argval)] if jumps else []
        following.append([index + 1, *targets] if goes_on else targets)
    for entry in dis.Bytecode(code).exception_entries:  # type: ignore[attr-defined]
        for index in range(bisect.bisect_left(offsets, entry.start), bisect.bisect_left(offsets, entry.end)):
            following[index].append(bisect.bisect_left(offsets, entry.target))
    return following


def _uses(instruction: dis.Instruction, code: CodeType) -> tuple[frozenset[str], frozenset[str]]:
    """Returns the variable names that an instruction reads and writes. Deleting a variable counts as a read."""
    name, value = instruction.opname, instruction.argval
    if name in ("LOAD_NAME", "LOAD_GLOBAL") and value in READING_ALL:
        return frozenset({EVERYTHING}), frozenset()
    if name == "LOAD_CONST" and isinstance(value, CodeType) and code.co_name == "<module>":
        # A comprehension, or a function that the loop defines, reads the module's variables as global ones.
        return globals_of(value), frozenset()
    scopes = ("_FAST", "_DEREF", "_CLOSURE", "_NAME", *(["_GLOBAL"] if code.co_name == "<module>" else []))
    if not name.startswith(("LOAD", "STORE", "DELETE")) or not any(scope in name for scope in scopes):
        return frozenset(), frozenset()
    # Python 3.13 and later combine two instructions, as in STORE_FAST_LOAD_FAST.
    verbs = [word for word in name.split("_") if word in ("LOAD", "STORE", "DELETE")]
    read, written = set[str](), set[str]()
    for verb, variable in zip(verbs, value if isinstance(value, tuple) else [value], strict=False):
        if verb == "STORE":
            written.add(variable)
        elif variable not in written:
            read.add(variable)
    return frozenset(read), frozenset(written)
