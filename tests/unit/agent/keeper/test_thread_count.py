"""The thread count of a worker whose fork server has not preloaded torch."""

import subprocess
import sys

SCRIPT = """
import importlib.util
from seamarkd.agent.keeper.imports.first_import import use_threads
use_threads(7)
importlib.util.find_spec("torch")
import torch
print(torch.get_num_threads())
"""


def test_it_is_set_if_a_library_looks_for_torch_before_importing_it():
    assert subprocess.check_output([sys.executable, "-c", SCRIPT], text=True) == "7\n"
