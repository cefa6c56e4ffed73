"""The timeouts of the hang rule, from the settings, the wrapper's arguments and the run's history."""

from __future__ import annotations

import pytest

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
        ({"deadlock": "8", "wait": "90"}, (8, 90, 3600)),
        ({"deadlock": "5", "wait": "90", "step": "30"}, (5, 90, 30)),
        ({"wait": "none"}, (200, 0, 0)),
        ({"step": "none"}, (200, 7200, 0)),
    ],
)
def test_a_timeout_of_the_user_applies_exactly(settings, expected):
    assert chosen(steps=(20,), pause=400, group=7200, **settings) == expected


@pytest.mark.parametrize(
    ("idle", "step", "environ", "expected"),
    [
        (..., ..., {}, (None, None, None)),
        (..., ..., {"SEAMARK_WAIT_TIMEOUT": "90"}, (None, 90, None)),
        (8, ..., {}, (8, 8, None)),
        (8, None, {"SEAMARK_STEP_TIMEOUT": "90"}, (8, 8, 0)),
        (8, 30, {"SEAMARK_DEADLOCK_TIMEOUT": "5", "SEAMARK_WAIT_TIMEOUT": "90"}, (8, 90, 30)),
        (None, 30, {"SEAMARK_WAIT_TIMEOUT": "90"}, (0, 0, 0)),
    ],
)
def test_of_a_wrappers_argument_and_a_variable_the_longer_applies(idle, step, environ, expected):
    assert StallSettings.of_wrapper(idle, step).merged(StallSettings.read(environ)) == expected
