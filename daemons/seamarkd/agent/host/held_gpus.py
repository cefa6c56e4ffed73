"""Finds the GPUs of this node on which other programs compute, so that the coordinator can avoid them.

``nvidia-smi`` comes with the driver, and runs in a process of its own. It lists no display server among the programs
that compute. Its pids mean nothing in a container, so a GPU is judged only while no job of this node has it.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import shutil
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path
from subprocess import DEVNULL, PIPE

from seamark._base.environment import COMMAND
from seamarkd.agent.host.gpus import usable_gpus
from seamarkd.agent.rules.effects import Effect, Introduce
from seamarkd.agent.rules.state import Node
from seamarkd.config.slots import NVIDIA_VARIABLES, named_gpus

log = logging.getLogger(__name__)

QUERY = ("nvidia-smi", "--query-compute-apps=gpu_uuid,used_memory", "--format=csv,noheader,nounits")
INTERVAL = 5.0
TIMEOUT = 30.0
LEAST_MIB = 1_024
"""The memory from which a GPU counts as held. An idle notebook or a remote desktop has less."""


def held_among(names: Sequence[str], answer: str, uuids: Mapping[str, str]) -> list[str]:
    """Returns the GPUs in ``names`` that are held, given the answer to ``QUERY`` and the UUIDs by GPU number."""
    used: Counter[str] = Counter()
    for line in answer.splitlines():
        uuid, _, mib = line.partition(", ")
        # Some drivers write [N/A].
        if mib.isdecimal():
            used[uuid] += int(mib)
    busy = [uuid for uuid, mib in used.items() if mib >= LEAST_MIB]
    return [name for name in names if any(uuid.startswith(uuids.get(name) or name) for uuid in busy)]


def gpus_of_jobs(node: Node, names: Sequence[str]) -> set[str]:
    """Returns the GPUs that this node's jobs have been given or have named. A command may use all of ``names``."""
    found: set[str] = set()
    for job in node.jobs.values():
        if job.roster is not None and COMMAND in job.spec.env:
            found.update(names)
        elif job.roster is not None:
            found.update(job.roster.gpus.get(node.name) or named_gpus(job.spec.env, NVIDIA_VARIABLES) or ())
    return found


def updated(before: Collection[str], found: Collection[str], of_jobs: Collection[str]) -> list[str]:
    """Returns the held GPUs after a query has ``found`` some. Those of jobs keep their earlier state."""
    return sorted({gpu for gpu in found if gpu not in of_jobs} | {gpu for gpu in before if gpu in of_jobs})


async def watch_gpus(node: Node, names: Sequence[str], perform: Callable[[list[Effect]], None]) -> None:
    """Keeps ``node.held_gpus`` up to date, and tells the coordinator of each change."""
    while shutil.which(QUERY[0]):
        # A job may begin or end during the query.
        of_jobs = gpus_of_jobs(node, names)
        answer = await _ask_driver()
        of_jobs |= gpus_of_jobs(node, names)
        uuids = {str(number): gpu.uuid for number, gpu in enumerate(usable_gpus(Path("/")))}
        held = updated(node.held_gpus, held_among(names, answer, uuids), of_jobs)
        if held != node.held_gpus:
            log.info("other programs hold these GPUs: %s", ", ".join(held) or "none")
            node.held_gpus = held
            perform([Introduce()])
        await asyncio.sleep(INTERVAL)


async def _ask_driver() -> str:
    """Returns the answer to ``QUERY``, or an empty one if there is none. The health check reports a broken driver."""
    try:
        process = await asyncio.create_subprocess_exec(*QUERY, stdin=DEVNULL, stdout=PIPE, stderr=DEVNULL)
    except OSError:
        return ""
    try:
        answer, _ = await asyncio.wait_for(process.communicate(), TIMEOUT)
        return answer.decode(errors="replace")
    except TimeoutError:
        return ""
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        # No further query may queue up behind a driver that hangs.
        await process.wait()
