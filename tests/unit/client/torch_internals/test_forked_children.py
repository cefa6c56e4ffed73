"""A forked child can't use CUDA, so it must not free the CUDA objects in its parent's garbage."""

import subprocess
import sys

import pytest

FORKING = """\
import gc, os, sys, types
import seamark._torch.gpu

class Event:
    def __del__(self):
        if os.getpid() != parent:
            os._exit(1)

sys.modules["torch.cuda"] = types.SimpleNamespace(_initialized={uses_cuda})
parent = os.getpid()
gc.disable()
cycle = [Event()]
cycle.append(cycle)
del cycle
if not os.fork():
    gc.collect()
    os._exit(0)
print("freed" if os.wait()[1] else "kept")
"""


@pytest.mark.parametrize(("uses_cuda", "outcome"), [(True, "kept"), (False, "freed")])
def test_a_child_keeps_the_garbage_of_a_parent_that_uses_cuda(uses_cuda, outcome):
    printed = subprocess.check_output([sys.executable, "-c", FORKING.format(uses_cuda=uses_cuda)], text=True)
    assert printed.strip() == outcome
