"""A node and its agent: introduction, heartbeats, draining."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from seamark._protocol.messages.base import Count, Duration, Message, Name, Part, Remark, Short, Text

ANSWER_EVERY = 10
"""The lighthouse answers one in this many heartbeats of a known node, and every heartbeat of an unknown node.

An answer costs as much as three heartbeats.
"""


class NodeGpus(Part, frozen=True):
    """The GPUs that an agent has for jobs."""

    names: list[str]
    """Numbers, UUIDs or names of MIG devices, as in CUDA_VISIBLE_DEVICES. Empty if the agent's variable hides all."""
    variables: list[Short]
    """The environment variables by which a job can name GPUs on this node. The first one that is set counts."""
    held: list[str] = []
    """The entries of ``names`` on which other programs compute."""


class NodeHello(Message, frozen=True):
    """An agent introduces its node to the lighthouse and the coordinator, which answer ``Welcome``.

    The lighthouse connects to ``address`` to see whether a silent node's host lives. ``draining`` says why the node
    takes no workers and its workers leave; it is empty for a node in service. ``unhealthy`` says why the node takes no
    new jobs, although its workers keep running. ``told_jobs``: the agent has just sent the rosters of all its jobs.
    ``gpus``: None if the agent knows of no GPU. ``role``: the ROLE_NAME of its ranks, if the host has a command of its
    own.
    """

    type_id = 1
    direction = "agent -> lighthouse, coordinator"
    answer = "Welcome | Refused"
    node: Name
    incarnation: Name
    address: Short
    slots: Count
    software: Remark = ""
    draining: Remark = ""
    unhealthy: Remark = ""
    told_jobs: bool = False
    gpus: NodeGpus | None = None
    role: Remark = ""


class Beat(Message, frozen=True):
    """An agent's heartbeat for its node and all workers there.

    The lighthouse answers one of ``ANSWER_EVERY`` beats, the coordinator each. ``problems``, for the coordinator
    only: what is wrong on the node at this moment, as sentences for ``seamark status``.
    """

    type_id = 4
    direction = "agent -> lighthouse | coordinator"
    answer = "BeatAnswer"
    node: Name
    incarnation: Name
    sequence: Count
    problems: list[Text] = []


class BeatAnswer(Message, frozen=True):
    """The answer to a heartbeat. If ``known`` is false, the sender introduces itself again.

    ``waiting``: from the coordinator, the jobs that may have snapshots on this node and wait for another one.
    """

    type_id = 5
    direction = "lighthouse -> agent"
    epoch: Count
    sequence: Count
    known: bool
    waiting: list[Name] = []


class DrainNode(Message, frozen=True):
    """An operator asks that all workers leave this node and no new ones come; with ``undo`` it serves again.

    The coordinator passes the order on to the agent, and acknowledges it.
    """

    type_id = 8
    direction = "operator -> coordinator -> agent"
    answer = "Acknowledged | Refused"
    request: Count
    node: Name
    reason: Short
    undo: bool = False


class ForgetNode(Message, frozen=True):
    """An operator says that this node will not come back. It is refused while the node sends heartbeats."""

    type_id = 73
    direction = "operator -> coordinator, lighthouse"
    answer = "Acknowledged | Refused"
    request: Count
    node: Name


class NodeLeft(Message, frozen=True):
    """An agent tells the coordinator that it starts no ranks of this job.

    Its node drains, or its host was booted again.
    """

    type_id = 9
    direction = "agent -> coordinator"
    job: Name
    node: Name


class NodeLost(Message, frozen=True):
    """The coordinator tells the lighthouse of a loss that missed heartbeats can't show.

    ``rebooted``: the node is back, but without the job's processes; with ``store_ended`` also without its TCPStore.
    Otherwise no other node reaches it, and a lighthouse that has heard from the node ignores the message.
    """

    type_id = 115
    direction = "coordinator -> lighthouse"
    job: Name
    node: Name
    rebooted: bool = False
    store_ended: bool = False


class ProbeNodes(Message, frozen=True):
    """Asks an agent whether it can connect to other agents: a job's ranks may not reach each other, or the lighthouse
    does not hear a node.

    ``addresses``: by node, the address from its ``NodeHello``.
    """

    type_id = 101
    direction = "coordinator, lighthouse -> agent"
    answer = "NodesProbed"
    request: Count
    addresses: dict[Name, Short]


class NodesProbed(Message, frozen=True):
    """An agent says to which of these nodes it could not connect in several attempts."""

    type_id = 102
    direction = "agent -> coordinator | lighthouse"
    request: Count
    node: Name
    unreachable: list[Name]


class NodeRefusals(Message, frozen=True):
    """An agent tells the coordinator how many messages of workers it has refused since its start, by reason."""

    type_id = 100
    direction = "agent -> coordinator"
    node: Name
    refused: Annotated[dict[Short, Count], Meta(max_length=20)]
    ago: Annotated[dict[Short, Duration], Meta(max_length=20)] = {}
    """Seconds since each counter in ``refused`` last increased."""
