"""The timeouts of a loop outside the wrapper, and what a stack says about a stalled rank."""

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
