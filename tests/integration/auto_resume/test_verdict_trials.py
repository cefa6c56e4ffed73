"""A right run that can't repeat its steps trains on as "equivalent". One rank, without daemons."""

import re

import pytest

from support.trials import KILLED, read

SCRIPT = """\
import ctypes, os, time
import numpy as np
import torch
from parts import build, finish, update
{set_up}
model, optimizer = build()
for step in range(30):
    inputs = torch.randn(4, 4)
    {step}
    update(optimizer, model(inputs).square().mean())
finish(model)
"""
SIMULATOR = """\
class World:
    def __init__(self):
        self.engine = ctypes.CDLL(None)
        self.reset()

    def reset(self):
        self.engine.srand48(0)

    def step(self):
        return self.engine.lrand48() / 2**29

world = World()
"""
AFTER_AN_HOUR = "from seamark._base import ladder; ladder.LONGEST_REPLAY = 0\n"
EPISODES = """\
world.engine.srand48(os.getpid())

def episodes():
    for _ in range(30):
        yield torch.full((4,), world.step())
"""
# The process's id chooses the step of the log, because the clock alone may choose the same one in both passes.
TIMED_LOG = """\
if time.time() > logged_at and step == (14 if os.getpid() == int(os.readlink("../first")) else 12):
        logged_at = time.time()
        torch.rand(1)"""
# The passes draw from distant ranges, because two draws that happen to be close would count as noise.
UNSEEDED = "inputs[0] += np.random.default_rng().normal(4 if os.getpid() == int(os.readlink('../first')) else 40)"
NOTE_PROCESS = """\
logged_at = time.time()
if not os.path.islink("../first"):
    ctypes.CDLL(None).symlink(b"%d" % os.getpid(), b"../first")
"""


@pytest.mark.parametrize(
    ("set_up", "step", "cause"),
    [
        pytest.param(AFTER_AN_HOUR + SIMULATOR, "inputs[0] += world.step()", "the simulator in world", id="simulator"),
        pytest.param(NOTE_PROCESS, UNSEEDED, "default_rng() in train.py", id="no seed"),
        pytest.param(NOTE_PROCESS, TIMED_LOG, "a log that was due at another step", id="timed log"),
    ],
)
def test_a_run_that_goes_on_as_with_another_seed_does_not_fall_back(trial, tmp_path, script, set_up, step, cause):
    script.write_text(SCRIPT.format(set_up=set_up, step=step))
    assert trial(out := tmp_path / "out", script, kill_at=2 * 18, rare=True) == KILLED, read(out)
    assert trial(out, script, rare=True) == 0, read(out)
    assert re.search(rf"repeated steps: equivalent, because .*{re.escape(cause)}", read(out)), read(out)


def test_a_short_run_with_a_simulator_is_replayed_to_the_result_of_plain_python(trial, tmp_path, script):
    script.write_text(SCRIPT.format(set_up=SIMULATOR, step="inputs[0] += world.step()"))
    assert trial(plain := tmp_path / "plain", script, resumes=False) == 0, read(plain)
    assert trial(out := tmp_path / "out", script, kill_at=2 * 18) == KILLED, read(out)
    assert trial(out, script) == 0, read(out)
    assert read(out, "result") == read(plain, "result")


def test_a_loop_over_the_episodes_of_a_simulator_has_no_position_to_lose(trial, tmp_path, script):
    text = SCRIPT.format(set_up=AFTER_AN_HOUR + SIMULATOR + EPISODES, step="inputs[0] += seen + world.step()")
    script.write_text(text.replace("for step in range(30)", "for seen in episodes()"))
    assert trial(out := tmp_path / "out", script, kill_at=2 * 18, rare=True) == KILLED, read(out)
    assert trial(out, script, rare=True) == 0, read(out)
    assert "equivalent, because the simulator in world" in read(out)
