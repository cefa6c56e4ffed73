"""For each line of its input: asks both daemons for their status until they answer, and prints what they said.

A new question is asked every quarter of a second, as by many users: the answer counts that comes first.
"""

from __future__ import annotations

import json
import os
import queue
import sys
import threading
import time
from typing import Any

from seamark._protocol.messages import CoordinatorStatus, LighthouseStatus
from seamarkd.config.loading import load
from seamarkd.config.settings import Settings
from seamarkd.remote.client import ask
from seamarkd.views.status import assess

PAUSE = 0.25


def ask_once(settings: Settings, answers: queue.Queue[dict[str, Any]]) -> None:
    """Puts the answer there, if both daemons give one."""
    coordinator, lighthouse = ask(settings)
    at = time.monotonic()
    if isinstance(coordinator, CoordinatorStatus) and isinstance(lighthouse, LighthouseStatus):
        problems = assess(coordinator, lighthouse).problems
        nodes = [node.node for node in coordinator.nodes]
        seen = min((at - head.seen for head in coordinator.heads), default=0.0)
        answers.put({"at": at, "nodes": nodes, "problems": problems, "all_heads_seen_at": seen})


def main() -> None:
    """Until the input ends."""
    settings = load(None, os.environ, {})
    for _ in sys.stdin:
        answers: queue.Queue[dict[str, Any]] = queue.Queue()
        answer = None
        while answer is None:
            threading.Thread(target=ask_once, args=(settings, answers), daemon=True).start()
            try:
                answer = answers.get(timeout=PAUSE)
            except queue.Empty:
                continue
        print(json.dumps(answer), flush=True)


main()
