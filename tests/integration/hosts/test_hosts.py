"""``scripts/cluster-up.sh`` brings up two hosts, a job runs across both, and nothing of them is left."""

from __future__ import annotations

import os
import shlex
import subprocess

import pytest

from support.checkout import ROOT
from support.loopback_hosts import two_hosts
from support.standalone import TORCH, wait_for

pytestmark = [pytest.mark.long, pytest.mark.suite]

SCRIPTS = ROOT / "scripts"
EVERYBODY = ("client.key", "daemon.key", "first.key", "operator.key")
SCRIPT = """
import os, pathlib, torch, torch.distributed as dist
dist.init_process_group("gloo")
total = torch.ones(1)
dist.all_reduce(total)
pathlib.Path(os.environ["OUT"], os.environ["RANK"]).write_text(f"{int(total)} {os.environ['SEAMARK_NODE']}")
"""


@pytest.mark.parametrize("keyed", [True, False], ids="keyed={}".format)
def test_two_hosts_up_a_job_across_both_and_down(tmp_path_factory: pytest.TempPathFactory, keyed: bool) -> None:
    home = tmp_path_factory.mktemp("h")
    (home / "script.py").write_text(SCRIPT)

    def script(*command: str) -> str:
        done = subprocess.run(command, env=env, capture_output=True, text=True, timeout=60, check=False)
        assert done.returncode == 0, f"{command}: {done.returncode}\n{done.stdout}\n{done.stderr}"
        return done.stdout

    # Never a unit on the machine of the tests.
    options = ["--no-boot", *(["--keys", str(home / "suite")] if keyed else ["--insecure"])]
    up = [str(SCRIPTS / "cluster-up.sh"), *options, str(home / "hostfile")]
    with two_hosts(home) as (head, other, env):
        env["OUT"] = str(home)
        hosts = f"{head} slots=1 node=first\n{other} slots=1 node=second\n"
        (home / "hostfile").write_text(hosts)
        for _ in range(2):
            script(*up)
        # Both hosts find the suite by the settings that were written there.
        assert "second" in script("ssh", other, "seamark status")
        script(
            "ssh",
            head if keyed else other,
            shlex.join(["seamark", "run", "--nnodes", "2", *TORCH, f"{home}/script.py"]),
        )
        assert [(home / str(rank)).read_text() for rank in range(2)] == ["2 first", "2 second"]
        if keyed:
            # Unlike rglob, walk does not mind that the agents are removing the job's directories.
            copied = {
                host: {name for *_, names in os.walk(home / "hosts" / host) for name in names if name.endswith(".key")}
                for host in (head, other)
            }
            assert copied == {
                head: {*EVERYBODY, "second.key"},
                other: {"client.key", "second.key"},
            }
            script("seamark", "keys", "revoke", "second", "--keys", str(home / "suite"))
            (home / "hostfile").write_text(f"{head} slots=1 node=first\n")
            script(*up)
            (home / "hostfile").write_text(hosts)

            def refused() -> bool:
                return '"revoked_key"' in script("ssh", head, "seamark status --json || true")

            wait_for("the head to refuse the second host's agent", refused)
        script(str(SCRIPTS / "cluster-down.sh"), str(home / "hostfile"))
