"""Runs a small script as a job on GPUs, and returns what its ranks have said."""

from __future__ import annotations

import json
import re
import textwrap
from pathlib import Path
from typing import Any, NamedTuple

from support.standalone import standalone

PRELUDE = """
import json, os, signal, sys, threading, time
from pathlib import Path
import torch, torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
import seamark

OUT = Path(__file__).parent
RANK = int(os.environ["RANK"])
GPU = torch.device("cuda", int(os.environ["LOCAL_RANK"]))

def say(what, value=None):
    os.write(1, f"\\nSAID {json.dumps([what, value])}\\n".encode())

def die(*_):
    os.kill(os.getpid(), signal.SIGKILL)

def wait_until(condition):
    while not condition():
        time.sleep(0.005)
"""


class Job(NamedTuple):
    """A job that has succeeded."""

    home: Path
    terminal: str
    incidents: list[dict[str, Any]]

    def said(self, rank: int, what: str) -> list[Any]:
        """The values that the processes of a rank have given to ``say`` under this name, in order."""
        lines = re.findall(r"^SAID (.*)$", printed(self.home, rank), re.MULTILINE)
        return [value for name, value in map(json.loads, lines) if name == what]


def printed(home: Path, rank: int | str = "*") -> str:
    """All that the ranks of a job have written."""
    logs = home.glob(f"state/seamark/*/job/logs/rank_{rank}.*log")
    # Later generations of processes have longer names.
    return "".join(path.read_text() for path in sorted(logs, key=lambda path: len(path.name)))


def run_job(home: Path, script: str, *arguments: str, ranks: int = 2, options: tuple[str, ...] = ()) -> Job:
    """Runs the script, which may use the names of ``PRELUDE``, to its successful end."""
    home.mkdir(exist_ok=True)
    path = home / "script.py"
    path.write_text(PRELUDE + textwrap.dedent(script))
    with standalone(home, "--nproc-per-node", str(ranks), *options, script=path, arguments=arguments) as run:
        assert run.finish() == 0, run.text() + run.logs()
        return Job(home, run.text(), run.incidents())
