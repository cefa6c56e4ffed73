"""Says how a restart would be faster, if Seamark could start the ranks of a launcher itself."""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Collection, Mapping

from seamark._base.environment import AUTO_RESUME
from seamark._worker.notices import some

SET_BY_SEAMARK = (
    "RANK", "LOCAL_", "WORLD_SIZE", "GROUP_", "ROLE_", "MASTER_", "TORCHELASTIC_", "SEAMARK_", "OMP_", "PYTHONPATH",
    "TORCH_NCCL_ASYNC_ERROR_HANDLING", "KMP_",
)  # fmt: skip
"""The beginnings of the names of variables that its own ranks have too, or don't need."""
SET_ON_THE_WAY = {"SHLVL", "_", "PWD", "OLDPWD", "TORCHINDUCTOR_CACHE_DIR"}
"""A shell or the import of torch sets these."""


def faster_command(env: Mapping[str, str], ranks: int, script: str, added: Collection[str]) -> str:
    """The note; empty if the script does not take its place from torchrun's variables.

    Args:
        env: the variables of rank 0.
        ranks: their number.
        script: as it would follow ``seamark run``.
        added: the names of the variables that the rank has got from its launcher.
    """
    if ranks == 1 or env.get("WORLD_SIZE") != str(ranks) or "LOCAL_RANK" not in env:
        return ""
    local = int(text) if (text := env.get("LOCAL_WORLD_SIZE", "")).isdecimal() and int(text) else ranks
    words = [f"--nnodes {ranks // local}"] * (local < ranks) + [f"--nproc-per-node {local}"]
    words += ["--auto-resume"] * (AUTO_RESUME in env)
    needed = sorted(name for name in added if not name.startswith(SET_BY_SEAMARK) and name not in SET_ON_THE_WAY)
    return (
        "a fault starts the launcher again, with all imports. A restart is faster if Seamark starts the ranks: "
        f"seamark run {' '.join(words)} {script}"
        + (f", with the launcher's values of {some(needed, ', ')}" if needed else "")
    )


def advice(worker: int, ranks: int) -> str:
    """`faster_command` for this process, which is rank 0 below the worker with this process id."""
    multiprocessing = sys.modules.get("multiprocessing")
    if multiprocessing and multiprocessing.parent_process():
        return ""
    module = getattr(sys.modules["__main__"], "__spec__", None)
    script = (f"-m {module.name}" if module else sys.argv[0]) + " ..." * (len(sys.argv) > 1)
    return faster_command(os.environ, ranks, script, _variables_at_start(os.getpid()) - _variables_at_start(worker))


def _variables_at_start(pid: int) -> set[str]:
    with contextlib.suppress(OSError), open(f"/proc/{pid}/environ", "rb") as file:
        # accelerate repeats each variable in capitals.
        return {os.fsdecode(entry.partition(b"=")[0]).upper() for entry in file.read().split(b"\0") if entry}
    return set()
