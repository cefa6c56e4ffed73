"""Ranks that are no neighbours connect when they exchange a state, and a fault frees one that waits for that."""

import subprocess
import sys

import pytest
import torch

from support.checkout import PROGRAMS
from support.standalone import torchrun

pytestmark = pytest.mark.integration


@pytest.mark.skipif(torch.__version__ < (2, 8), reason="Gloo connects all ranks at once in this torch")
def test_a_late_connection_carries_a_state_and_can_be_cut(tmp_path):
    command = [sys.executable, PROGRAMS / "late_connections.py", tmp_path]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=True)
    said = {line for line in done.stdout.splitlines() if line.startswith("rank")}
    assert said == {"rank 0 got []", "rank 1 got [2]", "rank 2 got [1]", "rank 1 was freed", "rank 2 was freed"}, done


@pytest.mark.long
@pytest.mark.parametrize("start", ["fork", "exec"])
def test_a_group_with_late_connections_can_be_destroyed_while_a_child_lives(start):
    assert torchrun(PROGRAMS / "groups_with_children.py", start).count("has ended") == 2
