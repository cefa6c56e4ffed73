"""The timeouts of a loop outside the wrapper, and what a stack says about a stalled rank."""

from __future__ import annotations

import pytest

from seamark._worker.hangs.callstack import StackFrame, in_debugger, waits_for_ranks
from seamark._worker.hangs.stall_timeouts import Pauses, StallSettings, stall_timeouts


def chosen(*, steps=(0.5,), pause=0.0, group=0.0, gpu=False, **settings):
    pauses = Pauses()
    for seconds in steps:
        pauses.add_step(seconds)
    pauses.add_pause(pause)
    environ = {f"SEAMARK_{name.upper()}_TIMEOUT": text for name, text in settings.items()}
    found = stall_timeouts(StallSettings.read(environ), pauses, group, uses_gpu=gpu)
    return found.deadlock, found.idle, found.stepless


@pytest.mark.parametrize(
    ("history", "expected"),
    [
        ({}, (60, 600, 3600)),
        ({"steps": (20, 20, 900)}, (200, 600, 3600)),
        ({"pause": 100}, (60, 600, 3600)),
        ({"pause": 400}, (60, 2000, 3600)),
        ({"group": 30}, (60, 600, 3600)),
        ({"group": 7200}, (60, 7200, 7200)),
        ({"steps": ()}, (60, 600, 3600)),
        ({"steps": (), "gpu": True}, (600, 600, 3600)),
        ({"gpu": True}, (60, 600, 3600)),
    ],
)
def test_the_defaults_grow_with_the_history_of_the_run(history, expected):
    assert chosen(**history) == expected


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({"idle": "8"}, (8, 8, 3600)),
        ({"idle": "8", "wait": "90"}, (8, 90, 3600)),
        ({"deadlock": "5", "wait": "90", "step": "30"}, (5, 90, 30)),
        ({"idle": "None", "step": "30"}, (0, 0, 0)),
        ({"wait": "none"}, (200, 0, 0)),
        ({"step": "none"}, (200, 7200, 0)),
    ],
)
def test_a_timeout_of_the_user_applies_exactly(settings, expected):
    assert chosen(steps=(20,), pause=400, group=7200, **settings) == expected


@pytest.mark.parametrize("name", ["IDLE", "DEADLOCK", "WAIT", "STEP"])
@pytest.mark.parametrize("text", ["0", "-1", "nan", "inf", "5min"])
def test_a_timeout_that_is_not_valid_is_refused_by_name(name, text):
    with pytest.raises(ValueError, match=f"SEAMARK_{name}_TIMEOUT={text} is not a valid timeout"):
        StallSettings.read({f"SEAMARK_{name}_TIMEOUT": text})


SCRIPT = StackFrame("/job/train.py", 7, "<module>")
BARRIER = [StackFrame("/env/torch/distributed/distributed_c10d.py", 1, "barrier"), SCRIPT]
BACKWARD = [StackFrame("/env/torch/autograd/graph.py", 1, "_engine_run_backward"), SCRIPT]
OWN_THREAD = [StackFrame("/env/seamark/_torch/background.py", 1, "Background.result"), SCRIPT]
SOCKET = [StackFrame("/usr/lib/python3.11/socket.py", 1, "SocketIO.readinto"), SCRIPT]
SHARDED_SAVE = [StackFrame("/env/torch/distributed/checkpoint/filesystem.py", 1, "_write_item"), SCRIPT]


@pytest.mark.parametrize(
    ("calls", "helpers", "expected"),
    [
        (BARRIER, [], True),
        (BACKWARD, [], True),
        (BACKWARD, [BARRIER], True),
        (BACKWARD, [SOCKET], False),
        (OWN_THREAD, [BARRIER], True),
        (OWN_THREAD, [BARRIER, SHARDED_SAVE], False),
        (OWN_THREAD, [], False),
        (SOCKET, [BARRIER], False),
        (SHARDED_SAVE, [], False),
        ([], [], False),
    ],
)
def test_a_stack_shows_whether_a_rank_waits_for_the_others(calls, helpers, expected):
    assert waits_for_ranks(calls, helpers) is expected


def test_the_wait_for_an_asynchronous_collective_is_recognized_by_its_line(tmp_path):
    (script := tmp_path / "train.py").write_text("handle.wait()\nos.wait()\ntime.sleep(9)\n")
    assert [waits_for_ranks([StackFrame(str(script), line, "<module>")]) for line in (1, 2, 3)] == [True, False, False]


def test_only_a_debuggers_prompt_counts_as_one():
    assert in_debugger([StackFrame("/usr/lib/python3.11/pdb.py", 1, "Pdb.interaction"), SCRIPT])
    assert not in_debugger([StackFrame("/usr/lib/python3.11/bdb.py", 1, "Bdb.run"), SCRIPT])
    assert not in_debugger([StackFrame("/job/agent.py", 1, "Agent.interact"), SCRIPT])
