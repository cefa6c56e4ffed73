"""Restarts a training process without an agent: under torchrun, srun or by hand.

    from seamark.autorestart import fork_and_monitor

    fork_and_monitor()  # the first statement, before torch is imported

The process that calls it becomes a monitor, which never imports torch. It forks a child, and the child runs the rest of
the script. If the child fails, the monitor forks another one, which joins the running job again.
"""

from __future__ import annotations

import hmac
import os
import sys
from collections.abc import Collection
from contextlib import suppress

from seamark._base import environment as names
from seamark._base.container_init import fork_below_init
from seamark._base.job_settings import INSECURE, JOB_SECRET
from seamark._base.system_calls import why_unsupported
from seamark._monitor.backoff import Lives
from seamark._monitor.launch import LaunchedRank, MonitorError
from seamark._monitor.monitor import Monitor

__all__ = ["Lives", "fork_and_monitor"]

Lives.__module__ = __name__

CLEAN_EXIT_CODES = frozenset({130})
RESTART_DELAY = 5.0


def fork_and_monitor(
    restart_delay: float = RESTART_DELAY,
    clean_exit_codes: Collection[int] = CLEAN_EXIT_CODES,
    *,
    max_restarts: int | None = None,
    insecure: bool = False,
) -> None:
    """Forks a child that runs the rest of the script. The calling process becomes its monitor and never returns.

    The monitor ends with the child's exit code if that is 0 or in ``clean_exit_codes`` (130 follows a
    ``RestartAbort``). Otherwise it forks another child after ``restart_delay`` seconds. The delay doubles with each
    child that lives for less than a minute, up to a minute. After ten such children in a row the monitor gives up and
    ends with the last one's exit code (128 plus the signal number if a signal ended it). It also gives up if a child
    ends with code 2 before it trains, because this usually means a wrong command line.

    SIGTERM, SIGINT, SIGUSR1 and SIGUSR2 are forwarded to the child; after SIGTERM and SIGINT nothing is started again.
    If the monitor dies, its child is killed. Under ``seamark run`` the function returns at once, because there the
    agent is the monitor.

    Args:
        restart_delay: the initial delay before a restart, in seconds.
        clean_exit_codes: exit codes besides 0 after which nothing is started again.
        max_restarts: the maximum number of restarts; None for no limit other than the one above. Once they are used up,
            the other ranks continue without this rank.
        insecure: allow unencrypted connections between hosts, on a network that you trust. ``SEAMARK_INSECURE=1`` does
            the same.

    Environment:
        RANK, WORLD_SIZE, LOCAL_RANK and LOCAL_WORLD_SIZE, or Slurm's variables (SLURM_PROCID and so on).
        MASTER_ADDR and MASTER_PORT: rank 0 serves the TCPStore on MASTER_PORT+2, and a lighthouse on the next two
            ports. SEAMARK_LIGHTHOUSE_ADDRESS, SEAMARK_LIGHTHOUSE_EVENTS and SEAMARK_JOB, to use a lighthouse that runs
            elsewhere.

    Raises:
        MonitorError: torch is already imported, another thread is running, an environment variable is missing, or the
            host lacks a required system call.
        ValueError: ``restart_delay`` or ``max_restarts`` is negative.
    """
    if names.ADDRESS in os.environ:
        return
    if not 0.0 <= restart_delay < float("inf"):
        raise ValueError(f"restart_delay must be 0 or more seconds, not {restart_delay}")
    if max_restarts is not None and max_restarts < 0:
        raise ValueError(f"max_restarts must be 0 or more, not {max_restarts}")
    if why := why_unsupported():
        raise MonitorError(why)
    _check_can_fork()
    fork_below_init()
    place = LaunchedRank.read(os.environ, insecure=insecure or INSECURE.read())
    _derive_job_secret()
    Monitor(place, restart_delay, max_restarts, frozenset(clean_exit_codes) | {0}).run()


def _derive_job_secret() -> None:
    """Gives the ranks a secret that follows from their key, unless they have a secret or no key."""
    if not os.environ.get(names.SECURITY_KEYS):
        return
    # Imported only here: it imports msgspec, which a monitor without keys does not need.
    from seamark._protocol.keys import KeysError, client_key

    # The local agent reports a key that can't be used.
    with suppress(KeysError):
        key = client_key()
        if key is not None:
            secret = hmac.digest(key.secret.encode(), b"seamark job secret", "sha256")
            os.environ.setdefault(JOB_SECRET.name, secret.hex())


def _check_can_fork() -> None:
    if "torch" in sys.modules:
        raise MonitorError(
            "torch is imported already, and forking after that is unsafe: make fork_and_monitor() the first "
            "statement of the script, before `import torch`"
        )
    threads = len(os.listdir("/proc/self/task"))
    if threads > 1:
        raise MonitorError(
            f"{threads} threads are already running, and only the calling thread survives a fork: make "
            "fork_and_monitor() the first statement of the script, before anything that starts a thread (numpy does, "
            "unless OPENBLAS_NUM_THREADS=1)"
        )
