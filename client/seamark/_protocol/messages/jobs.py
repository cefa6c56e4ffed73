"""Messages about a job: its specification, its roster, and the orders to start and stop its processes."""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import Meta

from seamark._protocol.messages.base import (
    Count,
    Duration,
    FilePath,
    Iteration,
    Message,
    Name,
    Part,
    Port,
    SharedText,
    Short,
    Text,
)

Policy = Literal["replace", "any-failed", "min-healthy"]
WorkerGroup = Literal["node", "rank"]
CpuBinding = Literal["none", "node", "socket", "exclusive", "core-complex"]
GpuBinding = Literal["none", "single"]
HIGHEST_PRIORITY = 1_000


class FailurePattern(Part, frozen=True):
    """Assigns a kind of failure to messages: ``regex`` is searched for in each line."""

    regex: Short
    kind: Short


class JobSpec(Part, frozen=True):
    """The arguments of ``seamark run``.

    ``argv`` is the script (or module) and its arguments; ``env`` is the whole environment of the workers.
    """

    name: Name
    argv: Annotated[list[str], Meta(min_length=1, max_length=200_000)]
    module: bool
    python: FilePath
    cwd: FilePath
    env: dict[str, str]
    min_nodes: Annotated[int, Meta(ge=1, le=100_000)]
    max_nodes: Annotated[int, Meta(ge=1, le=100_000)]
    nproc_per_node: Annotated[int, Meta(ge=1, le=1_000)]
    policy: Policy
    max_restarts: Annotated[int, Meta(ge=0, le=1_000_000)]
    checkpoint_dir: str
    log_dir: FilePath
    master_port: Port = 0
    join_timeout: Duration = 30.0
    start_timeout: Duration = 120.0
    preload: list[Name] = []
    """Modules that each node imports once, before it forks workers."""
    worker_group: WorkerGroup = "node"
    """What policy ``min-healthy`` counts: ranks, or nodes on which all workers run."""
    cpu_binding: CpuBinding = "none"
    """Which CPUs of its node each rank gets, in torchrun's terms."""
    gpu_binding: GpuBinding = "none"
    """``single``: each rank sees only its own GPU."""
    runtime: SharedText = ""
    """``seamark.RuntimeConfig.to_dict()`` as JSON: how shards are retried; empty for the defaults."""
    failure_patterns: list[FailurePattern] = []
    independent: bool = False
    """The ranks don't communicate: a rank that fails is restarted alone, even without the wrapper."""
    priority: Annotated[int, Meta(ge=-HIGHEST_PRIORITY, le=HIGHEST_PRIORITY)] = 0
    """A job starts before those with a lower priority, and may pause them."""
    umask: Annotated[int, Meta(ge=-1, le=0o777)] = -1
    """The submitter's umask; -1 for that of each agent, as when the agents run in the job's own commands."""

    @property
    def min_ranks(self) -> int:
        """The minimum number of ranks."""
        return self.min_nodes * self.nproc_per_node

    @property
    def max_ranks(self) -> int:
        """The maximum number of ranks."""
        return self.max_nodes * self.nproc_per_node


class StoreAddress(Part, frozen=True):
    """Where a job's TCPStore service listens; ``incarnation`` changes when the service is restarted."""

    host: Short = ""
    port: Port = 0
    incarnation: Short = ""


class Slot(Part, frozen=True):
    """A place in the roster: which rank runs on which node."""

    member: Name
    rank: Count
    local_rank: Count
    node: Name
    group_rank: Count
    placed: Count = 0
    """The ``placement`` of the roster that put the member on this node."""


class RolePlace(Part, frozen=True):
    """The place of a node's ranks among those with the same ROLE_NAME: the first ROLE_RANK, and ROLE_WORLD_SIZE."""

    first_rank: Count
    size: Count


class Roster(Message, frozen=True):
    """The coordinator tells the lighthouse and the agents which members a job has, and where they run.

    A higher ``generation`` replaces all workers. Within a generation, a higher ``placement`` moves slots of lost nodes
    or adds slots, and leaves other workers alone; a member without a slot has no place for now. A repeated roster has
    no effect. An agent sends its rosters back to a coordinator that was restored from a copy (``Welcome.tell_jobs``).
    """

    type_id = 10
    direction = "coordinator -> lighthouse, agent; agent -> coordinator"
    answer = "Acknowledged"
    verbatim = True
    request: Count
    job: Name
    generation: Count
    policy: Policy
    min_members: Count
    slots: list[Slot]
    store: StoreAddress
    master_addr: Short
    master_port: Port
    base_iteration: Iteration
    join_timeout: Duration
    start_timeout: Duration
    allowance: Count
    spec: JobSpec
    running: bool = False
    """All workers of this generation were started before: a worker that is not announced soon is lost."""
    state: SharedText = ""
    """The latest known value of ``call.state_dict``."""
    store_node: Short = ""
    """The node with the job's TCPStore; empty without a coordinator, which could move the store."""
    submission: Short = ""
    """Distinguishes jobs of the same name; empty without a coordinator."""
    placement: Count = 0
    """Rises with every change of the slots in a generation."""
    present: list[Name] = []
    """From an agent: the members with a worker on its node, or with one whose exit is not acknowledged yet."""
    gpus: dict[Name, list[str]] = {}
    """By node: the GPUs that are assigned to the job, by local rank. On other nodes the job's environment decides."""
    started_placement: Count = 0
    """If the job is ``running``: the workers of all slots up to this placement were started before."""
    world_size: Count = 0
    """If ``slots`` and ``gpus`` are only those of one node: the number of all slots."""
    node_count: Count = 0
    """With ``world_size``: the number of all nodes that have slots."""
    roles: dict[Name, RolePlace] = {}
    """By node, if the hosts' commands have different roles."""

    @property
    def is_whole(self) -> bool:
        """Whether ``slots`` has the slots of all nodes."""
        return not self.world_size


class JobEnded(Message, frozen=True):
    """The coordinator tells the lighthouse that a job has ended: no member is awaited, and none can be lost."""

    type_id = 17
    direction = "coordinator -> lighthouse"
    job: Name
    submission: Short


class PrepareJob(Message, frozen=True):
    """The coordinator asks an agent to start the job's fork server ahead of the roster, as importing torch is slow.

    With ``store`` the agent also reserves MASTER_PORT, starts the TCPStore service on MASTER_PORT+2, and answers when
    that listens.
    """

    type_id = 50
    direction = "coordinator -> agent"
    answer = "StoreReady | PrepareFailed"
    verbatim = True
    request: Count
    spec: JobSpec
    store: bool


class StoreReady(Message, frozen=True):
    """An agent tells the coordinator that the TCPStore service listens."""

    type_id = 51
    direction = "agent -> coordinator"
    request: Count
    job: Name
    master_addr: Short
    master_port: Port
    store: StoreAddress


class PrepareFailed(Message, frozen=True):
    """An agent could not start the fork server or the TCPStore service; ``reason`` says what to do.

    ``killed``: another process has killed the fork server while it started. This counts as a failed start, which may be
    repeated. ``unexpected``: an unexpected exception of a daemon has interrupted some step of the job's start, whatever
    the request.
    """

    type_id = 52
    direction = "agent, lighthouse -> coordinator"
    request: Count
    job: Name
    reason: Text
    killed: bool = False
    unexpected: bool = False


class JobCode(Message, frozen=True):
    """An agent tells the coordinator which source files a job runs on its node; again after each ``Welcome``.

    Attributes:
        sources: by name, the first digest of each of the user's files that workers have loaded.
        changed: the files in ``sources`` that a later worker has loaded with different content.
    """

    type_id = 107
    direction = "agent -> coordinator"
    job: Name
    node: Name
    generation: Count
    sources: dict[str, Short] = {}
    changed: list[str] = []


class StopWorkers(Message, frozen=True):
    """The coordinator asks an agent to stop all workers of a job, before a restart of all or for good (``final``).

    ``abort``: why a worker ended the job. Workers that listen then have a moment to end by themselves.
    ``hangs``: the job hangs. Workers in loops of ``seamark.track`` first report their stacks.
    ``succeeded``: the job has succeeded, and needs no emergency checkpoint from the memory of its hosts.
    ``no_save``: the user does not wait for the emergency checkpoint. This also cancels one that is in progress.
    ``interrupt``: the user has pressed Ctrl-C, so the workers get SIGINT instead of SIGTERM.
    ``kill``: the user does not wait for the workers any longer. This also ends a grace period that has begun.
    ``goes_on``: the job continues on other nodes, so a state that was handed over to them needs no checkpoint here.
    ``returns``: the job goes back into the queue, so the node keeps its copies of the user's files.
    """

    type_id = 58
    direction = "coordinator -> agent"
    answer = "WorkersStopped"
    request: Count
    job: Name
    generation: Count
    grace: Duration
    final: bool
    abort: Text = ""
    hangs: bool = False
    succeeded: bool = False
    no_save: bool = False
    interrupt: bool = False
    kill: bool = False
    goes_on: bool = False
    returns: bool = False


class WorkersStopped(Message, frozen=True):
    """An agent tells the coordinator that no worker of this job and generation runs on its node any more."""

    type_id = 59
    direction = "agent -> coordinator"
    request: Count
    job: Name
    generation: Count
    unknown: bool = False
    """Whether the agent had no record of a job that is still running. If workers ran there, the host has rebooted."""
