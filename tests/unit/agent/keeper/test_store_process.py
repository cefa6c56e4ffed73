"""How a process that only serves a TCPStore loads PyTorch."""

from __future__ import annotations

import subprocess
import sys

import pytest

SERVE = """
import ctypes, os, sys
from seamarkd.agent.keeper.children.store import load_tcp_store

def refuse(*arguments, **more):
    ctypes.CDLL = usual
    raise OSError

usual = ctypes.CDLL
if sys.argv[1] == "refused":
    ctypes.CDLL = refuse
store = load_tcp_store()("127.0.0.1", 0, is_master=True, wait_for_workers=False)
store.set("key", "value")
print(store.get("key").decode(), "torch.nn" in sys.modules, flush=True)
os._exit(0)
"""


@pytest.mark.parametrize(("libraries", "imports_all"), [("usual", False), ("refused", True)])
def test_the_store_process_loads_only_part_of_torch_if_that_is_possible(libraries: str, imports_all: bool) -> None:
    done = subprocess.run([sys.executable, "-c", SERVE, libraries], capture_output=True, text=True, timeout=60)
    assert done.stdout == f"value {imports_all}\n", done.stderr
