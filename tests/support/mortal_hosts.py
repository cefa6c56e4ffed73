"""Agents on one machine that stand for hosts, which a test can destroy together with their memory."""

from __future__ import annotations

import itertools
import os
import subprocess
import sys
from pathlib import Path

import psutil

from support.host_memories import holders, kill_at_once, memory_file
from support.standalone import wait_for
from support.suite import Suite
from support.unreplicated_jobs import PATIENCE


class MortalHosts:
    """Agents with one slot, each with directories of its own. No supervisord starts them again."""

    def __init__(self, head: Suite) -> None:
        self.head = head
        self._agents: dict[str, subprocess.Popen[bytes]] = {}
        self._boots = itertools.count()

    def boot(self, *names: str) -> None:
        """Starts those that don't run, with empty disks."""
        for name in sorted({*names} - self._agents.keys()):
            home = self.head.home / f"{name}{next(self._boots)}"
            home.mkdir()
            env = self.head.env | {"XDG_RUNTIME_DIR": str(home / "run"), "XDG_STATE_HOME": str(home / "state")}
            env["SEAMARK_AGENT_PREEMPTION_NOTICE"] = str(self.notice(name))
            command = [sys.executable, "-c", "from seamarkd.agent.main import main; main()", "--node", name]
            with (home / "agent.log").open("w") as log:
                self._agents[name] = subprocess.Popen(command, env=env, stdout=log, stderr=log)
        wait_for("the hosts", lambda: {*names} <= self._known(), PATIENCE)

    def keep(self, *names: str) -> None:
        """Afterwards these hosts run, and no others."""
        for name in self._agents.keys() - names:
            self._agents[name].terminate()
            self._agents.pop(name).wait(PATIENCE)
        self.boot(*names)
        wait_for("the end of the other hosts", lambda: self._known() == {*names}, PATIENCE)

    def notice(self, name: str) -> Path:
        """The file whose appearance tells this host that it is preempted."""
        return self.head.home / f"{name}.notice"

    def of(self, worker: int) -> str:
        parents = {parent.pid for parent in psutil.Process(worker).parents()}
        return next(name for name, agent in self._agents.items() if agent.pid in parents)

    def destroy(self, *workers: int) -> None:
        """Kills all processes on the hosts of these workers, and waits until their memory is gone."""
        memories = [os.readlink(memory_file(pid)) for pid in workers]
        self._kill([self.of(pid) for pid in workers])
        wait_for("the end of their memory", lambda: not any(map(holders, memories)))

    def close(self) -> None:
        self._kill(list(self._agents))

    def _kill(self, names: list[str]) -> None:
        kill_at_once(self._agents[name].pid for name in names)
        for name in names:
            self._agents.pop(name).wait()

    def _known(self) -> set[str]:
        coordinator = self.head.status()["coordinator"]
        return {node["node"] for node in coordinator["nodes"]} if coordinator else set()
