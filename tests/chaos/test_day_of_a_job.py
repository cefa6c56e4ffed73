"""A tracked job on two of three hosts has each kind of restart. All records have to agree with the script's own log."""

from __future__ import annotations

import html
import http.client
import json
import os
import re
import shutil
import signal
import time
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path
from typing import Any, NamedTuple

import psutil
import pytest

from harness.hosts import BIN, Hosts
from support.checkout import PROGRAMS
from support.standalone import descendants_of
from support.training_hosts import hosts_of

pytestmark = [pytest.mark.long, pytest.mark.chaos, pytest.mark.timeout(900)]

SCRIPT = PROGRAMS / "logged_steps.py"
PAGE, METRICS = 29720, 29714
UNHEARD = 4.0
"""Seconds of steps that a power cut may take from the coordinator: between two reports, and between two writes."""


class Restart(NamedTuple):
    """What the script's log says about it."""

    stopped_at: float
    pause: float
    step: int
    repeated: int


class Day:
    def __init__(self, hosts: Hosts) -> None:
        self.hosts, self.home, self.generation = hosts, hosts.home, 0
        shutil.copy(SCRIPT, self.home)
        hosts.start(hosts.head, "web", str(BIN / "seamark-web"))
        self.run()

    def run(self) -> None:
        self.hosts.run("day", "--verbose", "--nnodes", "2", str(self.home / SCRIPT.name))

    def steps(self, rank: int, generation: int) -> list[dict[str, Any]]:
        path = self.home / f"steps-{rank}"
        lines = path.read_text().splitlines(keepends=True) if path.exists() else []
        return [
            step for line in lines if line.endswith("\n") and (step := json.loads(line))["generation"] == generation
        ]

    def job(self) -> dict[str, Any]:
        return next(iter((self.hosts.status()["coordinator"] or {}).get("jobs", [])), {})

    def wait_for_steps(self, count: int) -> None:
        def are_made() -> bool:
            self.shown_steps.append(self.job().get("step"))
            return min(len(self.steps(rank, self.generation)) for rank in (0, 1)) >= count

        self.shown_steps: list[int | None] = []
        self.hosts.wait(f"steps of generation {self.generation}", are_made, 180.0)

    def get(self, port: int, path: str) -> str:
        def ask() -> str:
            with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=20)) as connection:
                connection.request("GET", path)
                return connection.getresponse().read().decode()

        return self.hosts.head.call(ask)

    def page(self, path: str) -> str:
        return " ".join(html.unescape(re.sub("<[^>]*>", " ", self.get(PAGE, path))).split())

    def metric(self, name: str) -> float:
        return float(re.findall(rf"(?m)^{re.escape(name)} (.*)", self.get(METRICS, "/metrics"))[0])

    def counters(self) -> tuple[float, ...]:
        names = ("recovery_seconds_count", "recovery_seconds_sum", "repeated_steps_total")
        return tuple(self.metric(f"seamark_{name}") for name in names)

    def logged_restart(self) -> Restart:
        self.generation += 1
        self.wait_for_steps(12)
        assert 0 not in self.shown_steps
        before = [self.steps(rank, self.generation - 1)[-1] for rank in (0, 1)]
        first, stopped_at = self.steps(0, self.generation)[0], max(last["at"] for last in before)
        step = first["steps"] - 1
        return Restart(stopped_at, first["at"] - stopped_at, step, min(last["steps"] for last in before) - step)

    def check(self, cause: str, word: str, source: str, counted: tuple[float, ...] = (0, 0, 0)) -> Restart:
        """Waits for the restart, and compares its records. ``counted`` are the metrics from before."""
        logged, is_exact = self.logged_restart(), source != "disk"
        outcomes = json.loads(self.hosts.command("why", "day", "--json"))["outcomes"]
        assert len(outcomes) == self.generation, self.hosts.command("why", "day")
        told = outcomes[-1]
        assert told.pop("outcome") == "all restarted"
        assert (told["step"], told["state_source"]) == (logged.step, source)
        assert told["pause"] == pytest.approx(logged.pause, abs=0.5 if is_exact else UNHEARD)
        # A rank may be killed between its line in the log and the end of its step.
        assert 0 <= logged.repeated - told["steps"] <= (1 if is_exact else UNHEARD / 0.2)
        assert logged.stopped_at - UNHEARD < told["at"] < logged.stopped_at + min(logged.pause, 10.0)

        report = json.loads(self.hosts.command("report", "--json"))
        records = sorted([*report["faults"], *report["planned"]], key=lambda record: record["at"])
        assert len(records) == self.generation
        assert {name: records[-1][name] for name in told.keys() - {"number"}} | {"number": self.generation} == told
        assert (records[-1]["cause"], records[-1]["is_planned"]) == (word, word == "drain")
        assert records[-1]["rank_seconds"] > 2 * (logged.pause - UNHEARD)

        text = " ".join(self.hosts.command("why", "day", "--incident", str(self.generation)).split())
        date = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(told["at"]))
        said = re.search(rf"{date} ({cause}).* state: (step {logged.step}.*) pause: (.*? next \w+)", text)
        assert said, text
        self.hosts.wait("the page", lambda: all(part in self.page("/jobs/day") for part in said.groups()))

        added = [now - before for now, before in zip(self.counters(), counted, strict=True)]
        assert added == pytest.approx([0, 0, 0] if word == "drain" else [1, told["pause"], told["steps"]])
        return logged

    def last(self, rank: int) -> dict[str, Any]:
        return self.steps(rank, self.generation)[-1]

    def cut_power(self, when: Callable[[], bool]) -> None:
        # Listing the processes can take seconds, in which the next save might be written.
        everything = descendants_of(str(self.home))
        self.hosts.wait("the moment of the power cut", when, 180.0)
        for number in (signal.SIGSTOP, signal.SIGKILL):
            for process in everything:
                with suppress(psutil.NoSuchProcess):
                    process.send_signal(number)
            everything = descendants_of(str(self.home))
        self.hosts.kill_head()
        for node, agent in self.hosts.agents.items():
            agent.wait()
            # After a real boot, an agent ignores its record of jobs, and the directory of sockets is empty.
            for directory in ("run", "state/seamark/agents"):
                shutil.rmtree(self.home / node / directory)


def test_why_report_page_and_metrics_agree_with_the_log_of_the_script(tmp_path_factory, monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "tun0")
    monkeypatch.setattr(Hosts, "settings", {"SEAMARK_COORDINATOR_METRICS": f"127.0.0.1:{METRICS}"})
    home: Path = tmp_path_factory.mktemp("s")
    with hosts_of(home, 3) as hosts:
        day = Day(hosts)
        day.wait_for_steps(20)
        hosts.wait("a spare and a save", lambda: re.search("disk: step.* is warm", hosts.command("status")), 180.0)
        line = r"a failure now repeats .* in memory: step \d+, .* ago · on another host: step \d+.* % of the time"
        assert re.search(line, hosts.command("status"))
        assert re.search(line, day.page("/"))
        assert "Everything works" in day.page("/")
        assert day.metric('seamark_job_spare_warm{job_name="day"}') == 1
        in_memory = day.metric('seamark_job_kept_step{job_name="day",place="memory"}')
        assert day.last(0)["steps"] - 20 < in_memory <= day.last(0)["steps"]

        (home / "slow").touch()
        hosts.wait("the warning", lambda: "1 job needs a look" in day.page("/"))
        hosts.wait("the slow rank first", lambda: re.search(r"step\s+1 +\w +\d+ +slow", hosts.command("status")))
        (home / "slow").unlink()

        os.kill(day.last(1)["pid"], signal.SIGKILL)
        day.check(r"rank 1 on \w lost: killed by SIGKILL", "SIGKILL", "memory")

        counted, lost = day.counters(), day.last(1)["node"]
        hosts.network.cut(hosts.nodes[lost])
        day.check(rf"rank 1 on {lost} lost", "host lost", "other host", counted)
        hosts.network.mend()
        hosts.wait("the host to be back", hosts.healthy)

        counted, drained = day.counters(), day.last(1)["node"]
        hosts.command("drain", drained)
        day.check(rf"rank 1 on {drained} leaves", "drain", "other host", counted)
        hosts.command("undrain", drained)

        for fault, cause, word in (("nan", "a bad step", "bad step"), ("bug", "rank 1 .* KeyError", "exit code 1")):
            counted = day.counters()
            (home / fault).touch()
            day.check(cause, word, "memory", counted)

        hosts.kill_head()
        os.kill(pid := day.last(1)["pid"], signal.SIGKILL)
        hosts.wait("both ranks to end", lambda: not any(map(psutil.pid_exists, (pid, day.last(0)["pid"]))))
        hosts.start_head()
        day.check(r"rank 1 on \w lost: killed by SIGKILL", "SIGKILL", "memory")

        def is_far_ahead() -> bool:
            saved = max(int(marker.stem.removeprefix("step_")) for marker in home.glob("saved/step_*.done"))
            return 30 < day.last(0)["steps"] - saved < 35

        day.cut_power(is_far_ahead)
        hosts.start_head()
        for node in hosts.nodes:
            hosts.start_agent(node)
        hosts.start(hosts.head, "web", str(BIN / "seamark-web"))
        attached = hosts.start(hosts.head, "attach", str(BIN / "seamark"), "run", "--attach", "day")
        assert day.check(r"rank \d on \w lost: node \w has rebooted", "host lost", "disk").repeated >= 30

        (home / "finish").touch()
        assert attached.wait(60.0) == 0
        hosts.restart_coordinator()
        # The script has left its last step with "break".
        hosts.wait("the last step", lambda: day.job().get("step") == day.last(0)["steps"] - 1)
        for command in ("why day", "report", "status"):
            (home / command.split()[0]).write_text(hosts.command(*command.split()))

    terminal = (home / "run" / "output").read_text()
    assert "warning: slower since" in terminal
    assert "BadStep" not in terminal
    assert "KeyError: 'label'" in terminal
    assert terminal.count("rank 0 pid") == day.generation
    assert "stop the job now" not in terminal + (home / "attach" / "output").read_text()
