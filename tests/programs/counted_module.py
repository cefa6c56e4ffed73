"""``counted_module.py MODULE ARGUMENTS``: runs a module, and prints the Python calls into Seamark between two updates.

Simulated GPUs are so slow that each step would have a vote, so this paces the votes as on a fast machine.
"""

import logging
import os
import runpy
import sys
import types

from torch.optim.optimizer import register_optimizer_step_post_hook

import seamark
from seamark._engine import pacing
from seamark._worker.activity import compute_time

OWN = os.path.dirname(seamark.__file__)
# No snapshot looks into a module without a file.
noted = types.ModuleType("noted")
noted.calls = [0]


def count(frame, event, _):
    noted.calls[-1] += event == "call" and frame.f_code.co_filename.startswith(OWN)


def after_update(optimizer, *_):
    # torchtitan's container of optimizers is one too.
    if optimizer.defaults:
        noted.calls.append(0)
        sys.setprofile(count if len(noted.calls) > 20 else None)


pacing.CREDIT, pacing.VOTE_EVERY, compute_time.LEAST_INTERVAL = 0.0, 1e6, 1e6
# The recipes' handler would open a file for each line.
logging.disable(logging.INFO)
register_optimizer_step_post_hook(after_update)
del sys.argv[0]
try:
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
finally:
    print("fewest calls:", min(noted.calls[20:-1]), flush=True)
