"""Effects: what the agent's rules ask its shell to do."""

from __future__ import annotations

from msgspec import Struct

from seamark._protocol.messages import FailureEvent, JobAborted, KeepWarm, ListLogs, Message, ReadLog, Snapshot


class ToLighthouse(Struct, frozen=True):
    """Send a message to the lighthouse."""

    message: Message


class ToCoordinator(Struct, frozen=True):
    """Send a message to the coordinator."""

    message: Message


class ToWorker(Struct, frozen=True):
    """Send a message to the worker process with this incarnation."""

    incarnation: str
    message: Message


class TellWorkers(Struct, frozen=True):
    """Send a message to all workers of a job that listen. A worker that can't be reached yet gets it later."""

    job: str
    message: FailureEvent | Snapshot | JobAborted


class StartWorker(Struct, frozen=True):
    """Have the fork server start a worker process in ``pause`` seconds."""

    job: str
    member: str
    incarnation: str
    pause: float = 0.0


class WatchWorker(Struct, frozen=True):
    """Start monitoring the canary threads and launched ranks that the worker's progress page now lists."""

    job: str
    incarnation: str


class EndWorker(Struct, frozen=True):
    """End a worker: SIGTERM, and SIGKILL ``grace`` seconds later. With a grace of 0 only SIGKILL."""

    job: str
    incarnation: str
    grace: float


class SignalWorker(Struct, frozen=True):
    """Signal a worker's process group; without ``group`` only the worker's own process."""

    job: str
    member: str
    incarnation: str
    signum: int
    group: bool = True


class Introduce(Struct, frozen=True):
    """Tell the coordinator whether this node drains and is healthy."""


class StartKeeper(Struct, frozen=True):
    """Start a fork server for this job. It imports torch before the first worker is needed."""

    job: str


class WarmUp(Struct, frozen=True):
    """Start the fork server of a job that runs elsewhere; with the order's imports, also its standby processes."""

    order: KeepWarm


class TellImports(Struct, frozen=True):
    """Tell the coordinator what the job's workers have imported."""

    job: str


class StartStore(Struct, frozen=True):
    """Have the fork server start the TCPStore service. ``fixed`` is the port that the user asked for, or 0."""

    job: str
    incarnation: str
    fixed: int


class Remember(Struct, frozen=True):
    """Write the job's record, which the next start of this agent reads, before the next effect."""

    job: str


class ForgetExit(Struct, frozen=True):
    """Tell the fork server that the coordinator knows of this exit."""

    job: str
    member: str
    incarnation: str


class Probe(Struct, frozen=True):
    """Try to connect to the agents at these addresses (by node), and tell the asking daemon which can't be reached."""

    request: int
    addresses: dict[str, str]
    answer: type[ToCoordinator | ToLighthouse]


class AnswerLogs(Struct, frozen=True):
    """Answer a question about the logs of a job."""

    question: ListLogs | ReadLog


class StopJobHere(Struct, frozen=True):
    """Stop all workers of a job; with ``final`` also its store and fork server. The shell answers with ``stopped``.

    ``patience``: seconds that the workers have to end by themselves before they get a signal.
    ``hangs``: workers in plain loops are first asked for their stack traces.
    ``interrupt``: the workers get SIGINT instead of SIGTERM.
    """

    job: str
    generation: int
    grace: float
    final: bool
    patience: float = 0.0
    hangs: bool = False
    interrupt: bool = False


class EndGrace(Struct, frozen=True):
    """Kill the workers of a job that is being stopped, without waiting for the rest of their grace period."""

    job: str


class SkipSave(Struct, frozen=True):
    """Cancel the emergency checkpoint of a job that is being stopped."""

    job: str


class SaveWhileWaiting(Struct, frozen=True):
    """Start the emergency checkpoint of a job that waits for a host, or cancel it because the job continues."""

    job: str
    waits: bool


type Effect = (
    ToLighthouse
    | ToCoordinator
    | ToWorker
    | TellWorkers
    | StartWorker
    | WatchWorker
    | SignalWorker
    | EndWorker
    | Introduce
    | StartKeeper
    | WarmUp
    | TellImports
    | StartStore
    | Remember
    | ForgetExit
    | Probe
    | AnswerLogs
    | StopJobHere
    | EndGrace
    | SkipSave
    | SaveWhileWaiting
)
