"""Derives the equivalents of torchrun's environment variables for an srun task from Slurm's variables.

Sources: srun(1), OUTPUT ENVIRONMENT VARIABLES, for the variables; scontrol(1), ``show hostnames``, for node lists.
"""

from __future__ import annotations

import re
from collections.abc import Mapping

LOWEST_PORT, SPAN, SLOTS = 20_000, 8, 1_500
"""Each step gets SPAN ports, from LOWEST_PORT on. All are below 32,768, where Linux begins to assign ports itself."""
STRIDE = 31
"""Distance between the slots of two successive jobs, so that their first steps have different ports."""


def is_task(environ: Mapping[str, str]) -> bool:
    """Whether srun started this process. In the batch script itself Slurm's variables name no rank."""
    return "SLURM_STEP_ID" in environ and "SLURM_PROCID" in environ


def tasks_here(environ: Mapping[str, str]) -> int:
    """How many tasks of the step run on this node; 0 if Slurm does not say.

    Raises:
        ValueError: a variable has a format that Slurm does not write; the message names it.
    """
    name = "SLURM_STEP_TASKS_PER_NODE" if "SLURM_STEP_TASKS_PER_NODE" in environ else "SLURM_TASKS_PER_NODE"
    text, node = environ.get(name, ""), environ.get("SLURM_NODEID", "0")
    if not text:
        return 0
    # "4(x2),3" means four tasks on each of two nodes, and three on another.
    if not re.fullmatch(r"\d+(\(x\d+\))?(,\d+(\(x\d+\))?)*", text) or not node.isdecimal():
        raise ValueError(f"{name}={text!r}, SLURM_NODEID={node!r}: not in the format that Slurm uses")
    past = 0
    for tasks, times in re.findall(r"(\d+)(?:\(x(\d+)\))?", text):
        past += int(times or 1)
        if int(node) < past:
            return int(tasks)
    raise ValueError(f"{name}={text!r} has no entry for node {node} (SLURM_NODEID)")


def first_host(nodes: str) -> str:
    """The first host of a node list: ``gpu-07`` of ``gpu-[07-10,12],head``; empty for an empty list."""
    first = re.match(r"(?:[^,\[]|\[[^\]]*\])*", nodes)
    assert first is not None
    return re.sub(r"\[([^],-]*)[^\]]*\]", r"\1", first.group())


def master_port(job: int, step: int) -> int:
    """A MASTER_PORT that all tasks of a step compute alike, and that other steps on the same hosts rarely have."""
    return LOWEST_PORT + SPAN * ((STRIDE * job + step) % SLOTS)
