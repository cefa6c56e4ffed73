"""Endless idle loops are distinguished from loops that compute."""

from __future__ import annotations

import dis
import sys
import textwrap
import threading
from types import CodeType

import pytest

from seamark._worker.hangs.endless_loops import gets_nowhere

NOWHERE = {
    "nothing": "while True: pass",
    "counts": "while True: x += 1",
    "calls": "while True: work(x)",
    "tries again": """
        while True:
            try:
                work(x)
            except OSError:
                continue
    """,
    "takes a lock": """
        while True:
            with x:
                work(x)
    """,
    "asks": "while not x.is_set(): pass",
    "asks and sleeps": """
        while not (x.is_completed() or work.done()):
            time.sleep(0.0)
    """,
    "asks for a file": """
        while not os.path.exists(x):
            time.sleep(0.0)
    """,
    "asks what is a variable": "while not x: pass",
}
WORK = {
    "evaluates": """
        for batch in x:
            work(batch)
    """,
    "evaluates for ever": """
        while True:
            for batch in x:
                work(batch)
    """,
    "until a time": """
        while time.monotonic() < x:
            work(x).sum()
            time.sleep(0.01)
    """,
    "a variable is called": "while work(x.done()): pass",
    "as long as there is something": "while x: x = work(x)",
    "does it": "while work(x): pass",
    "breaks": """
        while True:
            if work(x):
                break
    """,
    "returns": """
        while True:
            if work(x):
                return x
    """,
    "raises": """
        while True:
            if work(x):
                raise ValueError
    """,
    "handles": """
        try:
            while True:
                work(x)
        except KeyError:
            pass
        work(x)
    """,
    "yields": "while True: yield work(x)",
    "stops at the end": "while True: work(next(x))",
    "no loop": "work(x)",
}


def compiled(body: str) -> CodeType:
    names: dict[str, object] = {}
    exec(f"def function(x):\n{textwrap.indent(textwrap.dedent(body).strip(), '    ')}", names)
    return names["function"].__code__  # type: ignore[attr-defined,no-any-return]


def where(code: CodeType, name: str) -> int:
    """The offset of the last instruction that loads this name."""
    return max(instruction.offset for instruction in dis.get_instructions(code) if instruction.argval == name)


@pytest.mark.parametrize("name", NOWHERE)
def test_a_loop_that_makes_no_progress_is_detected(name: str) -> None:
    code = compiled(NOWHERE[name])
    jump = next(instruction.offset for instruction in dis.get_instructions(code) if "BACKWARD" in instruction.opname)
    assert gets_nowhere([(code, jump)])


@pytest.mark.parametrize("name", WORK)
def test_a_loop_that_computes_is_not_taken_for_an_idle_loop(name: str) -> None:
    code = compiled(WORK[name])
    assert not gets_nowhere([(code, where(code, "work"))])


def test_the_loop_of_a_caller_counts_only_if_the_inner_function_polls() -> None:
    for_ever, evaluates, helper = compiled("while True: work(x)"), compiled(WORK["evaluates"]), compiled("return x")
    outer = (for_ever, where(for_ever, "work"))
    assert gets_nowhere([outer])
    assert gets_nowhere([(helper.replace(co_name="is_set"), 2), outer])
    assert not gets_nowhere([(helper, 2), outer])
    assert not gets_nowhere([(evaluates, where(evaluates, "work")), outer])
    assert not gets_nowhere([])


def test_the_idle_loop_of_a_running_thread_is_detected_at_several_instructions() -> None:
    asked, over = threading.Event(), threading.Event()

    def loops() -> None:
        while not over.is_set():
            asked.is_set()

    thread = threading.Thread(target=loops)
    thread.start()
    found = set()
    try:
        while len(found) < 3:
            frame = sys._current_frames().get(thread.ident or 0)
            calls = []
            while frame is not None:
                calls.append((frame.f_code, frame.f_lasti))
                frame = frame.f_back
            if loops.__code__ in dict(calls):
                assert gets_nowhere(calls)
                found.add(calls[0])
    finally:
        over.set()
        thread.join()
