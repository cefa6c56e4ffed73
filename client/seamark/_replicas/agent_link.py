"""Introduces a Manager's process to its agent, which then sees its death and its steps.

The kernel reports the death of a worker's canary threads before it frees the worker's memory. The worker's sockets only
close after that.
"""

from __future__ import annotations

import os
import time
from contextlib import closing
from typing import Any

import zmq

from seamark._base.environment import WorkerEnvironment
from seamark._protocol.messages import WorkerHello
from seamark._worker.activity.canaries import worker_page
from seamark._worker.activity.progress import ProgressPage
from seamark._worker.connection.agent_client import AgentClient

HELLO_TIMEOUT = 5.0
"""Seconds to wait for the agent's reply, enough for the agent to restart.

Without a reply, only the agent's own monitoring of this process is missing.
"""
HELLO_INTERVAL = 0.5


def introduce(context: zmq.Context[Any]) -> ProgressPage:
    """Start this worker's canaries and report them to the agent, unless the restart wrapper has done so."""
    who = WorkerEnvironment.read()
    page = worker_page(who.incarnation)
    if page.wrapped:
        return page
    hello = WorkerHello(who.job, who.member, who.incarnation, os.getpid(), wrapped=False)
    with closing(AgentClient(who.address, who.incarnation, context=context)) as agent:
        until = time.monotonic() + HELLO_TIMEOUT
        while time.monotonic() < until:
            agent.send(hello)
            if agent.wait(int(HELLO_INTERVAL * 1_000)):
                break
    return page
