"""Many simulated nodes for a real suite."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager

from support.checkout import PROGRAMS
from support.suite import Suite


@contextmanager
def mock_nodes(made: Suite, count: int, each: int = 4) -> Iterator[None]:
    """Nodes with long names, each with 8 slots and ranks that run in name only.

    The lighthouse gets each so many of their heartbeats.
    """
    program = PROGRAMS / "mock_nodes.py"
    command = [sys.executable, str(program), str(count), str(each)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as nodes:
        assert nodes.stdin is not None
        assert nodes.stdout is not None
        for daemon in ("LIGHTHOUSE", "COORDINATOR"):
            nodes.stdin.write(made.env[f"SEAMARK_{daemon}_ADDRESS"] + "\n")
        nodes.stdin.flush()
        assert nodes.stdout.readline() == "ready\n"
        yield
        nodes.stdin.close()
