"""Commands that are started on each host of a job, as for torchrun: the first submits the job, the others follow it."""

from __future__ import annotations

import re
from pathlib import PurePath

from seamark.protocol.messages import JobSpec, SubmitJob
from seamarkd.coordinator.model.job import ENDED, Job

LATE = 60.0
"""Seconds after the end of a short job in which the command of another host may still come for its result."""
SCRIPT = "SCRIPT or its arguments"
OF_THE_HOST = re.compile(
    r"(node|machine|host|process)[-_]?(rank|id|index|name|ip)$|^-*(rank|host|ip)$|local[-_]?addr(ess)?$", re.IGNORECASE
)
"""Options of scripts whose value differs between the hosts of a job."""


def belongs_to(now: float, job: Job, request: SubmitJob) -> bool:
    """Whether this request comes from another host's command for the same run of the job.

    A host's second command for an ended job begins the next run: many users give every run the same ``--rdzv-id``.
    """
    if not request.host or difference(job.spec, request.spec):
        return False
    if job.state not in ENDED:
        return True
    hosts = set(job.commands.values())
    complete = len(hosts) >= job.spec.max_nodes
    return bool(hosts) and not complete and request.host not in hosts and now < job.ended_at + LATE


def difference(job: JobSpec, command: JobSpec) -> str:
    """What shows that a command is not for this job; empty if it may be the job's command on another host.

    The hosts may have the same files in different directories. The text has no values, which may be secret.
    """
    if (job.min_nodes, job.max_nodes) != (command.min_nodes, command.max_nodes):
        return "--nnodes"
    if job.nproc_per_node != command.nproc_per_node:
        return "--nproc-per-node"
    if job.module != command.module or len(job.argv) != len(command.argv):
        return SCRIPT
    before = ""
    for ours, theirs in zip(job.argv, command.argv, strict=True):
        (name, value), (other_name, other) = _option(ours), _option(theirs)
        option = name or before
        same = PurePath(value).name == PurePath(other).name or _of_the_host(option, (value, other), job.max_nodes)
        if name != other_name or not same:
            return option or SCRIPT
        before = ours if ours.startswith("-") else ""
    return ""


def _option(argument: str) -> tuple[str, str]:
    """Name and value of ``NAME=VALUE``; without a name, the argument is the value."""
    name, equals, value = argument.partition("=")
    return (name, value) if equals and "/" not in name else ("", argument)


def _of_the_host(option: str, values: tuple[str, str], nodes: int) -> bool:
    """Whether these are names, addresses or numbers of two hosts. ``--rank 8`` may also be the size of a matrix."""
    numbers = [value for value in values if value.isdecimal()]
    return OF_THE_HOST.search(option) is not None and all(len(one) < 7 and int(one) < nodes for one in numbers)
