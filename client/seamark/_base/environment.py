"""The environment variables by which an agent tells a worker its place in the job."""

from __future__ import annotations

import contextlib
import math
import os
from collections.abc import Mapping
from dataclasses import dataclass
from enum import StrEnum

from seamark._base.exceptions import MissingEnvironmentError

ADDRESS = "SEAMARK_ADDRESS"
JOB = "SEAMARK_JOB"
MEMBER = "SEAMARK_MEMBER"
INCARNATION = "SEAMARK_INCARNATION"
GENERATION = "SEAMARK_GENERATION"
NODE = "SEAMARK_NODE"
ALONE = "SEAMARK_ALONE"
"""Set if the worker has an agent of its own (``seamark.autorestart``). Then it sends its node's name when it joins."""
MIN_WORLD_SIZE = "SEAMARK_MIN_WORLD_SIZE"
"""The smallest number of ranks that form a quorum."""
CHECKPOINT_DIR = "SEAMARK_CHECKPOINT_DIR"
CHECKPOINT_DIGESTS = "SEAMARK_CHECKPOINT_DIGESTS"
"""A file of this host with the digests of checkpoints that a process has read already (``seamark.checkpoints``)."""
CHECKPOINT_SECONDS = "SEAMARK_CHECKPOINT_SECONDS"
"""How long the check of the checkpoint directory may take before the script starts."""
SNAPSHOT_DIR = "SEAMARK_SNAPSHOT_DIR"
"""A directory in /dev/shm for the live state of ranks that run release 0.2.0. It goes when the job ends."""
MEMORY_FD = "SEAMARK_MEMORY_FD"
"""The descriptor of the job's memory on this host, which outlives the workers (``_worker/host/host_memory.py``)."""
LIGHTHOUSE_ADDRESS = "SEAMARK_LIGHTHOUSE_ADDRESS"
LIGHTHOUSE_EVENTS = "SEAMARK_LIGHTHOUSE_EVENTS"
JOB_LIGHTHOUSE = "SEAMARK_JOB_LIGHTHOUSE"
"""Equal to ``LIGHTHOUSE_ADDRESS`` if Seamark has set that for the worker, and not the user."""
SECURITY_KEYS = "SEAMARK_SECURITY_KEYS"
"""The directory with this host's keys; the daemons' setting ``security.keys``."""
JOB_SECRET = "SEAMARK_JOB_SECRET"
"""The random secret that authenticates a job's ranks to each other (``seamark._torch.membership``).

``seamark run`` sets it unless the user has. If it is empty, any peer is accepted.
"""
REFUSE_RELAYS = "SEAMARK_REFUSE_RELAYS"
"""The user sets it to 1 so that NAT, a proxy or a stranger between two ranks is an error, and not only a warning."""
VIRTUAL_LOCAL_RANK = "SEAMARK_VIRTUAL_LOCAL_RANK"
"""Set by ``seamark run --virtual-local-rank``: the agent gives each worker LOCAL_RANK 0."""
SEPARATE_STDERR = "SEAMARK_SEPARATE_STDERR"
"""Set by ``seamark run`` if it has to tell the streams of the ranks apart: the agent gives each worker STDERR_COPY."""
STDERR_COPY = "SEAMARK_STDERR_COPY"
"""The file beside a worker's log in which it repeats what it writes to ``sys.stderr``."""
ERROR_FILE = "TORCHELASTIC_ERROR_FILE"
"""The file to which ``torch.distributed.elastic.multiprocessing.errors.record`` writes the exception of a script."""
IDLE_TIMEOUT = "SEAMARK_IDLE_TIMEOUT"
DEADLOCK_TIMEOUT = "SEAMARK_DEADLOCK_TIMEOUT"
WAIT_TIMEOUT = "SEAMARK_WAIT_TIMEOUT"
STEP_TIMEOUT = "SEAMARK_STEP_TIMEOUT"
STOPPED_TIMEOUT = "SEAMARK_STOPPED_TIMEOUT"
HOST_TIMEOUT = "SEAMARK_HOST_TIMEOUT"
"""User settings: how long a job outside of the wrapper may make no progress, in seconds or ``none``."""
SAVE_WHILE_WAITING = "SEAMARK_SAVE_WHILE_WAITING"
"""User setting: the seconds after which hosts that wait for another one save their snapshots, or ``none``."""
AUTO_RESUME = "SEAMARK_AUTO_RESUME"
"""Set by ``seamark run --auto-resume``, to a random text that is the same in all processes of the job."""
COMMAND = "SEAMARK_COMMAND"
"""Set by ``seamark run`` for a command that starts its own ranks. It has one worker and all slots of each node."""
WORKER = "SEAMARK_WORKER"
"""Tells the processes below a worker where its memory and its progress page are (``seamark._worker.host.launched``)."""
LOOPS_DIRECTORY = "SEAMARK_LOOPS_DIRECTORY"
"""Gives a worker's subprocesses the run's directory, followed by a space and its name under release 0.4.0."""
PARENT_PROGRAM = "SEAMARK_PARENT_PROGRAM"
"""The name of the nearest Python program above this process, for a temporary script of that program."""
FROM_SCRATCH = "SEAMARK_FROM_SCRATCH"
"""Set by ``seamark run --from-scratch``."""
RESUME_STEP = "SEAMARK_RESUME_STEP"
"""Set by ``seamark run --resume-step``."""
RESUME_FROM = "SEAMARK_RESUME_FROM"
PARENT_STEP = "SEAMARK_PARENT_STEP"
"""Set by ``seamark run --resume-from``, and by ``--resume-step`` beside it."""
SKIP_STEPS = "SEAMARK_SKIP_STEPS"
"""Set by ``seamark run --skip-steps``."""
REQUIRE_RESUME = "SEAMARK_REQUIRE_RESUME"
"""Set by ``seamark run --require-resume``."""
STOP_IF_DIFFERENT = "SEAMARK_STOP_IF_DIFFERENT"
"""Set by ``seamark run --stop-if-different``."""
DRILL = "SEAMARK_DRILL"
"""Set by ``seamark run --drill``, and by the coordinator for each start of the workers, to a `DrillStage`."""
COPY_OUTPUTS = "SEAMARK_COPY_OUTPUTS"
KEEP_FINISHED = "SEAMARK_KEEP_FINISHED"
"""User settings, 0 or 1, which ``seamark run --copy-outputs`` and ``--keep-finished`` set too."""
KEEP_COMPILE_CACHE = "SEAMARK_KEEP_COMPILE_CACHE"
"""A user setting, 0 or 1, which ``seamark run --keep-compile-cache`` sets too."""
INCLUDE_OUTPUTS = "SEAMARK_INCLUDE_OUTPUTS"
EXCLUDE_OUTPUTS = "SEAMARK_EXCLUDE_OUTPUTS"
"""User settings: paths and patterns, separated by colons. ``--include-output`` and ``--exclude-output`` add to them."""
JOB_FILES = "SEAMARK_JOB_FILES"
"""Set by ``seamark run`` to the directories of its own logs and records, which are no outputs of the run."""
SAME_RUN = "SEAMARK_SAME_RUN"
"""The user sets it to resume a state whose fingerprint differs."""
OWN_FILES = "SEAMARK_OWN_FILES"
"""The user sets it if no other job writes the files that the run has created, so that a resume may restore them."""
CHOSEN_THREADS = "SEAMARK_CHOSEN_THREADS"
"""Equal to OMP_NUM_THREADS if Seamark has set that for the only worker of a node, and not the user."""
STARTUP_DIRECTORY = "/seamark/_startup"
"""The end of the entry in PYTHONPATH by which ``--auto-resume`` reaches the programs that a worker starts."""
VERIFY_RUN = "SEAMARK_VERIFY_RUN"
"""The directory of a run of ``seamark verify -- COMMAND``. Each Python program of that command gets the probe."""
VERIFY_SEED = "SEAMARK_VERIFY_SEED"
"""Set by ``seamark verify`` to a value shared by all its jobs, so that unseeded scripts can be compared."""
STRICT_TRANSITIONS = "SEAMARK_STRICT_TRANSITIONS"
"""Set by Seamark's tests, so that a transition which a table lacks is an error."""
OWN_PACKAGES = "SEAMARK_OWN_PACKAGES"
IGNORED_FILES = "SEAMARK_IGNORED_FILES"
"""User settings: ``OWN_PACKAGES`` adds installed packages to the user code, ``IGNORED_FILES`` excludes files."""
TRAINER_DIR = "SEAMARK_TRAINER_DIR"
"""User setting: where to save the state of a job's first trainer, instead of its output directory."""
WARM_NODES = "SEAMARK_WARM_NODES"
"""User setting: the number of free nodes that keep the job's fork server ready."""
TIME_STEPS = "SEAMARK_TIME_STEPS"
"""The user sets it to 0 so that the ranks don't measure their steps (``seamark._worker.activity.compute_time``)."""
LEAVE_SLOW_HOSTS = "SEAMARK_LEAVE_SLOW_HOSTS"
"""Set by ``seamark run --leave-slow-hosts`` to its seconds. The coordinator reads it in the job's environment."""
MAX_OVERHEAD = "SEAMARK_MAX_OVERHEAD"
"""The user sets it for ``--auto-resume``: the share of the time that snapshots may take, ``auto`` or ``none``."""
KEEP_FROZEN = "SEAMARK_KEEP_FROZEN"
"""The user sets it to 1 so that the snapshots of a custom loop have its frozen weights too."""
LEAVE_OUT = "SEAMARK_LEAVE_OUT"
"""User setting: the names of variables that are neither saved nor restored, separated by commas."""
PROBE_AT_SIGTERM = "SEAMARK_PROBE_AT_SIGTERM"
"""The user sets it to 0 so that a rank exits right after its save, without recording the next step."""
SAVE_EVERY = "SEAMARK_SAVE_EVERY"
MAX_INTERVAL = "SEAMARK_MAX_INTERVAL"
PLAIN_SAVE_AT_SIGTERM = "SEAMARK_PLAIN_SAVE_AT_SIGTERM"
KEPT_SAVES = "SEAMARK_KEPT_SAVES"
KEEP_HOURS = "SEAMARK_KEEP_HOURS"
MIRROR_EVERY = "SEAMARK_MIRROR_EVERY"
MIRROR_INTERFACE = "SEAMARK_MIRROR_INTERFACE"
"""User settings for saving, retaining and mirroring the state (``seamark._worker.state_settings``)."""
SAVE_TIMEOUT = "SEAMARK_SAVE_TIMEOUT"
"""User setting: the seconds allowed for saving on SIGTERM, and for the emergency checkpoint after the ranks exit."""
DEFAULT_SAVE_TIMEOUT = 30.0
SAVE_PERIODS = 10
"""The maximum number of timeout periods for an emergency checkpoint, provided that it writes data in each period."""
LONGEST_SAVE_TIMEOUT = 86_400.0
OUTAGE_TIMEOUT = "SEAMARK_OUTAGE_TIMEOUT"
"""User setting: the seconds for which a job that has trained retries errors of the network or of storage."""
DEFAULT_OUTAGE_TIMEOUT = 900.0
BUCKET_TIMEOUT = "SEAMARK_BUCKET_TIMEOUT"
"""User setting: the seconds for which a request is retried while a bucket is unreachable or busy."""
DEFAULT_BUCKET_TIMEOUT = 120.0
PLAIN_LOOP_ROUTE = "#loops"
"""The suffix after the incarnation in the identity of a worker's socket for loops outside of the wrapper."""
RESTART_ALL_EXIT_CODE = 119
"""A worker ends with this code if it can't restart in process, and neither can the others: all are restarted."""
STORE_OFFSET = 2
"""The job's TCPStore listens on MASTER_PORT+2, because scripts without the wrapper use MASTER_PORT themselves."""
STORE = "SEAMARK_STORE"
"""``HOST:PORT`` of the job's TCPStore. HOST is the MASTER_ADDR with which the script starts; it may change that."""


def switch_in(environ: Mapping[str, str], name: str) -> bool | None:
    """Returns whether the variable ``name`` is 1, or None if it is not set. Raises a ValueError if it is invalid."""
    if (text := environ.get(name, "").strip()) not in ("", "0", "1"):
        raise ValueError(f"{name}={text} is not a switch: set it to 0 or 1")
    return text == "1" if text else None


def listed_in(environ: Mapping[str, str], name: str) -> list[str]:
    """Returns the texts that colons separate in the variable ``name``."""
    return [*filter(None, environ.get(name, "").split(os.pathsep))]


def timeout_setting(environ: Mapping[str, str], name: str) -> float | None:
    """Returns the seconds that the variable ``name`` sets: 0.0 for ``none``, and None if it is not set.

    Raises:
        ValueError: the variable is neither a number above 0 nor ``none``.
    """
    text = environ.get(name, "").strip()
    if not text:
        return None
    if text.lower() == "none":
        return 0.0
    with contextlib.suppress(ValueError):
        if 0 < (seconds := float(text)) < 1e9:
            return seconds
    raise ValueError(f"{name}={text} is not a valid timeout: set it to seconds above 0, or to none")


def parse_save_timeout(text: str) -> float:
    """Parses a save timeout in seconds.

    Raises a ValueError for invalid text. Its message is worded to follow the environment variable's name and value.
    """
    with contextlib.suppress(ValueError):
        if 0 < (seconds := float(text)) <= LONGEST_SAVE_TIMEOUT:
            return seconds
    raise ValueError(
        f"is not a valid save timeout: set it to seconds above 0, such as 120, at most {LONGEST_SAVE_TIMEOUT:g}"
    )


def save_timeout(environ: Mapping[str, str]) -> float:
    """Returns the save timeout in seconds from ``environ``, or the default if it is unset or invalid."""
    with contextlib.suppress(ValueError):
        return parse_save_timeout(environ.get(SAVE_TIMEOUT, ""))
    return DEFAULT_SAVE_TIMEOUT


def outage_timeout(environ: Mapping[str, str]) -> float:
    """Returns the outage timeout in seconds from ``environ``, infinite for ``none``. Raises a ValueError if invalid."""
    text = environ.get(OUTAGE_TIMEOUT, "").strip()
    if text.lower() == "none":
        return math.inf
    with contextlib.suppress(ValueError):
        if 0 <= (seconds := float(text or DEFAULT_OUTAGE_TIMEOUT)) < 1e9:
            return seconds
    raise ValueError(
        f"{OUTAGE_TIMEOUT}={text} is not a valid timeout: set it to seconds, to 0 to wait for no outage, or to none"
    )


def parse_bucket_timeout(text: str) -> float:
    """Parses a bucket timeout in seconds. Raises a ValueError like `parse_save_timeout`."""
    with contextlib.suppress(ValueError):
        if 0 <= (seconds := float(text)) < math.inf:
            return seconds
    raise ValueError("is not a number of seconds: set it to 0 or more, such as 600")


def bucket_timeout(environ: Mapping[str, str]) -> float:
    """Returns the bucket timeout in seconds from ``environ``, or the default if it is unset or invalid."""
    with contextlib.suppress(ValueError):
        return parse_bucket_timeout(environ.get(BUCKET_TIMEOUT, ""))
    return DEFAULT_BUCKET_TIMEOUT


class DrillStage(StrEnum):
    """The values of `DRILL`. A coordinator of an earlier release, which would count a failure, leaves it at `ASKED`."""

    ASKED = "asked"
    DUE = "due"
    RESUMED = "resumed"
    """These workers replace those that the drill has ended."""
    OVER = "over"


@dataclass(frozen=True, slots=True)
class WorkerEnvironment:
    """This worker's place in the job, and the address of its agent."""

    address: str
    job: str
    member: str
    incarnation: str
    generation: int
    node: str
    rank: int
    world_size: int
    alone: bool = False
    min_world_size: int = 1

    @classmethod
    def read(cls, environ: Mapping[str, str] = os.environ) -> WorkerEnvironment:
        """Read the worker's identity and its agent's address from environment variables.

        Raises:
            MissingEnvironmentError: a variable is missing or not a number; the message says how to start the script.
        """
        if COMMAND in environ:
            raise MissingEnvironmentError(
                "the wrapper, replica groups, shards and RankMonitorClient need ranks that Seamark starts, and this "
                "job runs a command: write `seamark run --nproc-per-node N SCRIPT`"
            )
        try:
            return cls(
                address=environ[ADDRESS],
                job=environ[JOB],
                member=environ[MEMBER],
                incarnation=environ[INCARNATION],
                generation=int(environ[GENERATION]),
                node=environ.get(NODE, ""),
                rank=int(environ["RANK"]),
                world_size=int(environ["WORLD_SIZE"]),
                alone=environ.get(ALONE) == "1",
                min_world_size=int(environ.get(MIN_WORLD_SIZE, "1")),
            )
        except KeyError as error:
            raise MissingEnvironmentError(
                f"{error.args[0]} is not set: start this script with `seamark run --standalone SCRIPT`, "
                "or make fork_and_monitor() of seamark.autorestart its first statement, "
                "or use Wrapper(enabled=False) to run it as it is"
            ) from None
        except ValueError as error:
            raise MissingEnvironmentError(f"{GENERATION}, RANK and WORLD_SIZE must be whole numbers: {error}") from None

    @classmethod
    def for_reports(cls) -> WorkerEnvironment:
        """Reads the worker environment like `read`, but also works in a process started by a worker's command.

        Such ranks report on behalf of their worker and may not have ``RANK`` set.
        """
        if COMMAND not in os.environ:
            return cls.read()
        return cls.read({"RANK": "0", "WORLD_SIZE": "1", **{k: v for k, v in os.environ.items() if k != COMMAND}})
