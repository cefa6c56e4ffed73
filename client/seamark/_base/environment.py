"""The environment variables that Seamark sets for a worker. Those that a user sets are in ``job_settings``."""

from __future__ import annotations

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
FIRST_JOB = "SEAMARK_FIRST_JOB"
EARLIER_MASTERS = "SEAMARK_EARLIER_MASTERS"
"""Set if a job continues that of a lost master: the job's name under its first master, and the masters it has lost."""
GENERATIONS_PER_MASTER = 1_000_000
"""Each master counts generations from 0, and its successor can't know how far it got."""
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
MEMORY_FD = "SEAMARK_MEMORY_FD"
"""The descriptor of the job's memory on this host, which outlives the workers (``_worker/host/host_memory.py``)."""
LIGHTHOUSE_ADDRESS = "SEAMARK_LIGHTHOUSE_ADDRESS"
LIGHTHOUSE_EVENTS = "SEAMARK_LIGHTHOUSE_EVENTS"
JOB_LIGHTHOUSE = "SEAMARK_JOB_LIGHTHOUSE"
"""Equal to ``LIGHTHOUSE_ADDRESS`` if Seamark has set that for the worker, and not the user."""
SECURITY_KEYS = "SEAMARK_SECURITY_KEYS"
"""The directory with this host's keys; the daemons' setting ``security.keys``."""
VIRTUAL_LOCAL_RANK = "SEAMARK_VIRTUAL_LOCAL_RANK"
"""Set by ``seamark run --virtual-local-rank``: the agent gives each worker LOCAL_RANK 0."""
WHOLE_LOGS = "SEAMARK_WHOLE_LOGS"
"""Set by ``seamark run`` if torchrun would write the ranks' output to ``--log-dir``: no limit applies to their logs."""
SEPARATE_STDERR = "SEAMARK_SEPARATE_STDERR"
"""Set by ``seamark run`` if it has to tell the streams of the ranks apart: the agent gives each worker STDERR_COPY."""
STDERR_COPY = "SEAMARK_STDERR_COPY"
"""The file beside a worker's log in which it repeats what it writes to ``sys.stderr``."""
ERROR_FILE = "TORCHELASTIC_ERROR_FILE"
"""The file to which ``torch.distributed.elastic.multiprocessing.errors.record`` writes the exception of a script."""
AUTO_RESUME = "SEAMARK_AUTO_RESUME"
"""Set by ``seamark run --auto-resume``, to a random text that is the same in all processes of the job."""
COMMAND = "SEAMARK_COMMAND"
"""Set by ``seamark run`` for a command that starts its own ranks. It has one worker and all slots of each node."""
WORKER = "SEAMARK_WORKER"
"""Tells the processes below a worker where its memory and its progress page are (``seamark._worker.host.launched``)."""
SHELL = "SEAMARK_SHELL"
"""The socket of the holder of a command's shell (``seamark._worker.shell``). The outermost Python program takes it."""
STAND_IN = "SEAMARK_STAND_IN"
"""The pid of the stand-in above this process, and the socket of its holder."""
LOOPS_DIRECTORY = "SEAMARK_LOOPS_DIRECTORY"
"""Gives a worker's subprocesses the run's directory."""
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
RESTARTS_ASKED = "SEAMARK_RESTARTS_ASKED"
"""Set if the options of ``seamark run`` ask for restarts, so that a job restarts even if it has to begin again."""
REQUIRE_RESUME = "SEAMARK_REQUIRE_RESUME"
"""Set by ``seamark run --require-resume``."""
DRILL = "SEAMARK_DRILL"
"""Set by ``seamark run --drill``, and by the coordinator for each start of the workers, to a `DrillStage`."""
JOB_DIRECTORY = "SEAMARK_JOB_DIRECTORY"
"""The directory in which the worker has started, and to which the paths in its messages are relative."""
JOB_FILES = "SEAMARK_JOB_FILES"
"""Set by ``seamark run`` to the directories of its own logs and records, which are no outputs of the run."""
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
LEAVE_SLOW_HOSTS = "SEAMARK_LEAVE_SLOW_HOSTS"
"""Set by ``seamark run --leave-slow-hosts`` to its seconds. The coordinator reads it in the job's environment."""
SAVE_PERIODS = 10
"""The maximum number of timeout periods for an emergency checkpoint, provided that it writes data in each period."""
PLAIN_LOOP_ROUTE = "#loops"
"""The suffix after the incarnation in the identity of a worker's socket for loops outside of the wrapper."""
RESTART_ALL_EXIT_CODE = 119
"""A worker ends with this code if it can't restart in process, and neither can the others: all are restarted."""
STORE_OFFSET = 2
"""The job's TCPStore listens on MASTER_PORT+2, because scripts without the wrapper use MASTER_PORT themselves."""
STORE = "SEAMARK_STORE"
"""``HOST:PORT`` of the job's TCPStore. HOST is the MASTER_ADDR with which the script starts; it may change that."""


def for_helper(environ: Mapping[str, str]) -> dict[str, str]:
    """Returns the variables for a Python program of Seamark's own, which must not be taken for a script."""
    return {name: value for name, value in environ.items() if name not in (WORKER, VERIFY_RUN)}


def earlier_masters() -> int:
    """Returns how many masters this process's job has lost, and has gone on from memory."""
    return int(os.environ.get(EARLIER_MASTERS, 0))


def attempt_number() -> int:
    """Returns a number that is 0 at the job's first start, and higher after each restart, also under a new master."""
    return earlier_masters() * GENERATIONS_PER_MASTER + int(os.environ.get(GENERATION, 0))


class DrillStage(StrEnum):
    """The values of `DRILL`."""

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
