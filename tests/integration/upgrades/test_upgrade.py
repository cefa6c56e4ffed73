"""A suite that release 0.1.0 started goes on under this one: its daemons are replaced in turn while a job runs."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from support.checkout import ROOT
from support.mixed_suites import skip_if_early_releases_cannot_run
from support.released import export_source
from support.standalone import TRAINING, Run, wait_for

pytestmark = [
    pytest.mark.suite,
    pytest.mark.skipif(os.geteuid() != 0, reason="needs root, for a network with the release's own ports"),
    pytest.mark.proof,
]


class Installation:
    """One whose sources are replaced under daemons that run, on a network of its own."""

    def __init__(self, home: Path, network: int) -> None:
        self._home = home
        self.prefix = ("nsenter", "--target", str(network), "--net")
        sources = home / "source"
        self.env = {
            **{name: value for name, value in os.environ.items() if not name.startswith("SEAMARK_")},
            "PYTHONPATH": f"{sources}/client:{sources}/daemons",
            "XDG_RUNTIME_DIR": str(home / "run"),
            "XDG_STATE_HOME": str(home / "state"),
            "SEAMARK_AGENT_SLOTS": "3",
        }

    def install(self, sources: Path) -> None:
        new = self._home / "new"
        new.symlink_to(sources)
        new.rename(self._home / "source")

    def call(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        command = [*self.prefix, sys.executable, "-m", "seamarkd.cli", *arguments]
        return subprocess.run(command, env=self.env, capture_output=True, text=True, timeout=60, check=False)

    def command(self, *arguments: str) -> str:
        done = self.call(*arguments)
        assert done.returncode == 0, f"{arguments}: {done.returncode}\n{done.stdout}\n{done.stderr}"
        return done.stdout

    def status(self) -> dict[str, Any]:
        return dict(json.loads(self.call("status", "--json").stdout))


@pytest.fixture
def installation(tmp_path: Path) -> Iterator[Installation]:
    skip_if_early_releases_cannot_run()
    export_source("0.1.0", tmp_path / "release")
    script = "ip link set lo up && echo ready && exec sleep infinity"
    network = subprocess.Popen(["unshare", "--net", "sh", "-c", script], stdout=subprocess.PIPE, text=True)
    assert network.stdout is not None
    assert network.stdout.readline() == "ready\n"
    made = Installation(tmp_path, network.pid)
    made.install(tmp_path / "release")
    try:
        yield made
    finally:
        subprocess.run(
            [*made.prefix, sys.executable, "-m", "seamarkd.cli", "down"], env=made.env, capture_output=True, check=False
        )
        network.kill()
        network.wait()


@pytest.mark.timeout(400)  # two minutes where others use the processors, too
def test_a_running_suite_outlives_the_upgrade(installation: Installation, tmp_path: Path) -> None:
    assert "tcp://127.0.0.1:29712" in installation.command("up")
    script = shutil.copy(TRAINING, tmp_path / "train.py")
    run = Run(
        tmp_path,
        *("--nproc-per-node", "2"),
        env=installation.env,
        prefix=installation.prefix,
        script=Path(script),
        quiet=False,
        arguments=("--out", str(tmp_path / "out"), "--steps", "1000000", "--pause", "0.05"),
    )
    try:
        run.wait_step(1, 5, 0)
        installation.install(ROOT)
        for role in ("agent", "lighthouse", "coordinator"):
            installation.command("restart", role)
            wait_for("a healthy suite", lambda: installation.status()["code"] == 0)
            run.wait_step(1, run.reports(1)[-1]["step"] + 5, 0)
        victim = run.pid(1)
        run.kill(1)
        # Iteration 100 is the first one after a restart of all processes.
        run.wait_step(0, 0, 100)
        assert run.wait_step(1, 0, 100)["pid"] != victim
        assert "note: Seamark was upgraded" in run.text()
        second = tmp_path / "second.py"
        second.write_text("print('ran')")
        options = ("--preload", "none", "--restart-policy", "any-failed", "--log-dir", str(tmp_path / "second"))
        installation.command("run", "--name", "second", *options, str(second))
        assert (tmp_path / "second/rank_0.log").read_text() == "ran\n"
        installation.command("down", "--keep-jobs")
        # It asks on the ports of the release for as long as it lives.
        run.process.kill()
        assert f"ipc://{tmp_path}/run/seamark/suite/coordinator" in installation.command("up")
        pids = {report["pid"] for report in run.reports(0)}
        wait_for("the job to go on", lambda: run.reports(0)[-1]["pid"] not in pids)
        assert "stopping job job" in installation.command("down")
    finally:
        run.close()
