"""The ssh scripts: what they would run, what they refuse, and that a failed start leaves nothing up."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from support.checkout import ROOT

SCRIPTS = ROOT / "scripts"

# A host is a directory: `up` leaves a file there, `down` removes it, a file `broken` makes the host fail.
FAKE_SSH = """#!/usr/bin/env bash
while [[ $1 == -* ]]; do [[ $1 == -o ]] && shift; shift; done
mkdir -p "$HOSTS/$1" && cd "$HOSTS/$1"
echo "$2" >>commands
[[ ! -e broken ]] || exit "$(cat broken)"
case $2 in
    *" up "*) [[ ! -e up ]] || echo "already running: supervisord, pid 7"; touch up ;;
    *" down"*) rm -f up ;;
    *" --version") echo "seamark, version $(cat release 2>/dev/null || echo 1.0)" ;;
    umask*) cat >keys.tar ;;
esac
"""


class Cluster:
    def __init__(self, directory: Path) -> None:
        self.hosts = directory / "hosts"
        self.file = directory / "hostfile"
        binaries = directory / "bin"
        binaries.mkdir()
        self.hosts.mkdir()
        (binaries / "ssh").write_text(FAKE_SSH)
        (binaries / "ssh").chmod(0o755)
        self.environment = {
            "PATH": f"{binaries}:{Path(sys.executable).parent}:{os.environ['PATH']}",
            "HOSTS": str(self.hosts),
            "TMPDIR": str(directory),
        }

    def run(self, script: str, *arguments: str) -> subprocess.CompletedProcess[str]:
        command = [str(SCRIPTS / f"cluster-{script}.sh"), *arguments, str(self.file)]
        return subprocess.run(command, env=self.environment, capture_output=True, text=True, timeout=30)

    def up(self) -> list[str]:
        return sorted(path.parent.name for path in self.hosts.glob("*/up"))


@pytest.fixture
def cluster(tmp_path: Path) -> Cluster:
    made = Cluster(tmp_path)
    made.file.write_text("localhost slots=2  # the head\n\n# nobody\n127.0.0.2 node=b agents=2\n127.0.0.3")
    return made


HEAD = (
    "SEAMARK_LIGHTHOUSE_ADDRESS=tcp://{0}:29710 SEAMARK_LIGHTHOUSE_EVENTS=tcp://{0}:29711 "
    "SEAMARK_COORDINATOR_ADDRESS=tcp://{0}:29712"
)

INSECURE = "SEAMARK_SECURITY_INSECURE=true"
LASTING = "--save --boot"


def test_dry_run_prints_every_step_and_runs_none(cluster: Cluster) -> None:
    done = cluster.run("up", "--dry-run", "--insecure")
    assert done.returncode == 0, done.stderr
    head = HEAD.format("localhost")
    assert done.stdout.splitlines() == [
        *(
            f"+ ssh {host} seamark leave --for tcp://localhost:29712"
            for host in ("localhost", "127.0.0.2", "127.0.0.3")
        ),
        f"+ ssh localhost env {head} SEAMARK_AGENT_HOST=localhost SEAMARK_AGENT_SLOTS=2 {INSECURE} "
        f"seamark up --roles lighthouse,coordinator,agent {LASTING}",
        f"+ ssh 127.0.0.2 env {head} SEAMARK_AGENT_HOST=127.0.0.2 SEAMARK_AGENT_NODE=b {INSECURE} "
        f"seamark up --roles agent --agents 2 {LASTING}",
        f"+ ssh 127.0.0.3 env {head} SEAMARK_AGENT_HOST=127.0.0.3 {INSECURE} seamark up --roles agent {LASTING}",
        "# --save writes these settings to ~/.config/seamark/hosts/HOSTNAME.toml on each host",
        "# --boot makes systemd start the daemons at boot: conf/systemd/seamark.service",
    ]
    without_boot = cluster.run("up", "--dry-run", "--insecure", "--no-boot").stdout
    assert without_boot.count("seamark up ") == without_boot.count(" --save --no-boot\n") == 3
    assert "# --boot" not in without_boot
    down = cluster.run("down", "--dry-run").stdout.splitlines()
    assert down[:-1] == [f"+ ssh {host} seamark down --forget" for host in ("127.0.0.3", "127.0.0.2", "localhost")]
    assert down[-1].startswith("# --forget removes ~/.config/seamark/hosts/HOSTNAME.toml and the systemd unit")
    assert list(cluster.hosts.iterdir()) == []


def test_down_that_keeps_the_jobs_begins_with_the_head_and_keeps_the_settings(cluster: Cluster) -> None:
    assert cluster.run("up", "--insecure").returncode == 0
    done = cluster.run("down", "--keep-jobs")
    assert done.returncode == 0, done.stderr
    first, *others = done.stdout.splitlines()
    assert first == "+ ssh localhost seamark down --keep-jobs"
    assert sorted(others) == [f"+ ssh {host} seamark down --keep-jobs" for host in ("127.0.0.2", "127.0.0.3")]
    assert cluster.up() == []


def test_hosts_with_different_releases_are_refused_before_anything_changes(cluster: Cluster) -> None:
    (cluster.hosts / "127.0.0.3").mkdir()
    (cluster.hosts / "127.0.0.3/release").write_text("2.0")
    done = cluster.run("up", "--insecure")
    assert done.returncode == 78
    assert "127.0.0.3 has Seamark 2.0, but localhost has 1.0" in done.stderr
    assert {path.read_text() for path in cluster.hosts.glob("*/commands")} == {"seamark --version\n"}


def test_up_and_down_are_idempotent(cluster: Cluster) -> None:
    for _ in range(2):
        done = cluster.run("up", "--insecure")
        assert done.returncode == 0, done.stderr
        assert cluster.up() == ["127.0.0.2", "127.0.0.3", "localhost"]
    for _ in range(2):
        assert cluster.run("down").returncode == 0
        assert cluster.up() == []
    assert sorted(path.name for path in cluster.file.parent.iterdir()) == ["bin", "hostfile", "hosts"]


@pytest.mark.parametrize("code", ["1", "255"])
def test_a_failed_host_takes_down_what_this_call_brought_up_and_no_more(cluster: Cluster, code: str) -> None:
    (cluster.hosts / "localhost").mkdir()
    (cluster.hosts / "localhost/up").touch()
    (cluster.hosts / "127.0.0.3").mkdir()
    (cluster.hosts / "127.0.0.3/broken").write_text(code)
    done = cluster.run("up", "--insecure")
    assert done.returncode == 1
    assert f"127.0.0.3 failed with exit code {code}" in done.stderr
    assert ("was interrupted while it started" in done.stderr) == (code == "255")
    assert cluster.up() == ["localhost"]
    assert (cluster.hosts / "127.0.0.2/commands").read_text().splitlines()[-1] == "seamark down --keep-jobs --forget"


def follows_another_head(cluster: Cluster) -> None:
    """The second host has workers and another head."""
    ssh = cluster.file.parent / "bin/ssh"
    leaves = '*"leave --for"*) [[ $PWD != *2 ]] || echo "left the head at tcp://old:29712; the workers live on" ;;'
    refuses = '"env "*) [[ ! -e refuses ]] || exit 1 ;;&'
    ssh.write_text(ssh.read_text().replace("case $2 in", f"case $2 in\n    {leaves}\n    {refuses}"))


def test_an_unknown_new_head_ends_no_daemons(cluster: Cluster) -> None:
    follows_another_head(cluster)
    (cluster.hosts / "localhost").mkdir()
    (cluster.hosts / "localhost/broken").write_text("255")
    done = cluster.run("up", "--insecure")
    assert done.returncode == 1
    assert "localhost failed with exit code 255" in done.stderr
    assert not (cluster.hosts / "127.0.0.2").exists()


def test_hosts_go_back_to_their_former_head_if_the_new_one_does_not_start(cluster: Cluster) -> None:
    follows_another_head(cluster)
    (cluster.hosts / "localhost").mkdir()
    (cluster.hosts / "localhost/refuses").touch()
    assert cluster.run("up", "--insecure").returncode == 1
    commands = (cluster.hosts / "127.0.0.2/commands").read_text().splitlines()
    assert commands == ["seamark --version", "seamark leave --for tcp://localhost:29712", "seamark up"]


def test_a_failed_host_takes_down_no_host_that_follows_a_new_head(cluster: Cluster) -> None:
    """It has workers from before."""
    follows_another_head(cluster)
    (cluster.hosts / "127.0.0.3").mkdir()
    (cluster.hosts / "127.0.0.3/broken").write_text("1")
    assert cluster.run("up", "--insecure").returncode == 1
    assert cluster.up() == ["127.0.0.2", "localhost"]


def test_down_stops_the_other_hosts_although_one_fails(cluster: Cluster) -> None:
    assert cluster.run("up", "--insecure").returncode == 0
    (cluster.hosts / "127.0.0.2/broken").write_text("1")
    done = cluster.run("down")
    assert done.returncode == 1
    assert cluster.up() == ["127.0.0.2"]
    assert "127.0.0.2 failed" in done.stderr


def test_other_machines_need_keys_or_insecure(cluster: Cluster) -> None:
    cluster.file.write_text("me@head address=10.0.0.1\nnode-b config=/etc/s.toml seamark=/opt/bin/seamark\n")
    refused = cluster.run("up")
    assert refused.returncode == 78
    assert "add --keys DIR" in refused.stderr
    assert list(cluster.hosts.iterdir()) == []
    lines = cluster.run("up", "--dry-run", "--insecure").stdout.splitlines()
    assert lines.pop(0) == "+ ssh me@head seamark leave --for tcp://10.0.0.1:29712"
    assert lines.pop(0) == "+ ssh node-b /opt/bin/seamark leave --for tcp://10.0.0.1:29712 --config /etc/s.toml"
    head = HEAD.format("10.0.0.1")
    assert lines[1] == (
        f"+ ssh node-b env {head} SEAMARK_AGENT_HOST=node-b SEAMARK_SECURITY_INSECURE=true "
        f"/opt/bin/seamark up --roles agent {LASTING} --config /etc/s.toml"
    )
    assert lines[0].startswith("+ ssh me@head env ")
    assert "SEAMARK_AGENT_HOST=10.0.0.1 " in lines[0]


@pytest.mark.parametrize("without", ["agents=0", "slots=0", "slots=0 max_slots=0"])
def test_a_head_can_be_without_workers(cluster: Cluster, without: str) -> None:
    cluster.file.write_text(f"localhost {without}\n127.0.0.2\n")
    head, other = (
        line for line in cluster.run("up", "--dry-run", "--insecure").stdout.splitlines() if " seamark up " in line
    )
    assert f"seamark up --roles lighthouse,coordinator {LASTING}" in head
    assert f"seamark up --roles agent {LASTING}" in other


def test_keys_are_made_here_and_given_to_each_host_before_it_starts(cluster: Cluster) -> None:
    """What the steps do is shown by tests/integration/hosts/test_hosts.py."""
    cluster.file.write_text("me@head address=10.0.0.1\nnode-b agents=2 keys=/etc/seamark/keys\n")
    done = cluster.run("up", "--dry-run", "--keys", "suite keys")
    assert done.returncode == 0, done.stderr
    lines = done.stdout.splitlines()
    assert lines[:2] == [
        "+ env SEAMARK_AGENT_NODE=head seamark keys init --keys suite keys",
        "+ seamark keys add --keys suite keys node-b node-b-1",
    ]
    assert [line.split()[2] for line in lines[2:4]] == ["me@head", "node-b"]
    lines = lines[1:]
    assert lines[3].startswith('+ tar -cf - -C suite keys all | ssh me@head umask 077; mkdir -p "$HOME/.config/seamark')
    assert 'SEAMARK_SECURITY_KEYS="$HOME/.config/seamark/keys" seamark up' in lines[4]
    assert "SEAMARK_AGENT_NODE=head " in lines[4]
    assert lines[5].startswith("+ tar -cf - -C suite keys client.key node-b.key node-b-1.key | ssh node-b umask 077; ")
    assert "SEAMARK_SECURITY_KEYS=/etc/seamark/keys seamark up --roles agent --agents 2" in lines[6]
    assert "INSECURE" not in done.stdout
    assert list(cluster.hosts.iterdir()) == []
    assert not (cluster.file.parent / "suite keys").exists()


def test_a_host_that_does_not_take_its_keys_is_not_started(cluster: Cluster) -> None:
    cluster.file.write_text("localhost\n127.0.0.2\n")
    (cluster.hosts / "127.0.0.2").mkdir()
    (cluster.hosts / "127.0.0.2/broken").write_text("1")
    done = cluster.run("up", "--keys", str(cluster.file.parent / "suite"))
    assert done.returncode == 1
    assert "keys could not be copied to 127.0.0.2" in done.stderr
    assert "operator.key" in done.stdout
    assert "next, set" not in done.stdout, "this script sets it"
    assert (cluster.hosts / "localhost/keys.tar").exists()
    assert cluster.up() == [], "and what was started is taken down again"


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("", "names no host"),
        ("localhost keys=here", "must be an absolute path"),
        ("-oProxyCommand=x", "is not a host name"),
        ("localhost;reboot", "is not a host name"),
        ("localhost slots=$(reboot)", "write key=value"),
        ("localhost slots=many", "must be a number"),
        ("localhost agents=0", "agents=0 or slots=0 is for a head node only, and another host must run workers"),
        ("localhost\n127.0.0.2 agents=0", "line 2: agents=0 or slots=0 is for a head"),
        ("localhost\n127.0.0.2 slots=0", "line 2: agents=0 or slots=0 is for a head"),
        ("localhost slot=3", "line 1: there is no key slot"),
        ("localhost\nlocalhost", "line 2: localhost is also in line 1"),
        ("localhost\nnode-b", "can't reach the head"),
    ],
)
def test_a_bad_host_file_is_refused_before_anything_runs(cluster: Cluster, text: str, said: str) -> None:
    cluster.file.write_text(text)
    done = cluster.run("up", "--insecure")
    assert done.returncode == 78
    assert said in done.stderr
    assert list(cluster.hosts.iterdir()) == []


def test_the_head_is_the_first_host_of_a_file_from_windows(cluster: Cluster) -> None:
    cluster.file.write_bytes("# salle du café\r\ngpu-01\r\ngpu-02\r\n".encode("utf-8-sig"))
    lines = cluster.run("up", "--dry-run", "--insecure").stdout.splitlines()
    assert [line.split()[2] for line in lines[:2]] == ["gpu-01", "gpu-02"]
    assert all("SEAMARK_LIGHTHOUSE_ADDRESS=tcp://gpu-01:29710" in line for line in lines[2:4])
    down = cluster.run("down", "--dry-run").stdout.splitlines()
    assert down[:2] == ["+ ssh gpu-02 seamark down --forget", "+ ssh gpu-01 seamark down --forget"]


def test_copied_scripts_use_the_installed_seamark(cluster: Cluster) -> None:
    alone = cluster.file.parent / "alone"
    alone.mkdir()
    (alone / "argparse.py").write_text("raise SystemExit('imported from the directory of the caller')")
    for script in SCRIPTS.glob("cluster-*.sh"):
        shutil.copy(script, alone)

    def up(path: str) -> subprocess.CompletedProcess[str]:
        command = [str(alone / "cluster-up.sh"), "--dry-run", "--insecure", "../hostfile"]
        env = cluster.environment | {"PATH": path}
        return subprocess.run(command, cwd=alone, env=env, capture_output=True, text=True, timeout=30, check=False)

    assert up(cluster.environment["PATH"]).stdout.startswith("+ ssh localhost seamark leave ")
    (alone / "python3").write_text("#!/bin/sh\nexit 1\n")
    (alone / "python3").chmod(0o755)
    without = up(f"{alone}:/usr/bin:/bin")
    assert (without.returncode, without.stdout) == (78, "")
    assert "to read ../hostfile, the script needs Python 3.8 or newer" in without.stderr


def test_wrong_options_and_an_unreadable_host_file_are_refused(cluster: Cluster) -> None:
    assert cluster.run("up", "--fast").returncode == 64
    assert cluster.run("up", "--insecure", "--keys", "x").returncode == 64
    assert cluster.run("down", "--insecure").returncode == 64
    cluster.file.unlink()
    assert cluster.run("up", "--insecure").returncode == 78
    cluster.file.mkdir()
    assert cluster.run("down").stderr == f"cluster-down.sh: {cluster.file} can't be read\n"


def test_hosts_are_started_together_after_the_head_and_counted(cluster: Cluster) -> None:
    ssh = cluster.file.parent / "bin/ssh"
    # Each waits for the others, with the head's alone before them.
    ssh.write_text(
        ssh.read_text().replace(
            'mkdir -p "$HOSTS/$1"',
            '[[ $1 == localhost || $2 == *down* ]] || { [[ -e $HOSTS/localhost/up ]] || exit 9; mkdir -p "$HOSTS/$1"; '
            'while [[ $(ls "$HOSTS" | wc -l) -lt 41 ]]; do sleep 0.02; done; }; mkdir -p "$HOSTS/$1"',
        )
    )
    cluster.file.write_text("\n".join(["localhost", *(f"127.0.1.{number}" for number in range(1, 41))]))
    done = cluster.run("up", "--insecure")
    assert done.returncode == 0, done.stderr
    assert done.stdout.splitlines()[-1] == "41 of 41 hosts are up"
    assert len(cluster.up()) == 41
    assert cluster.run("down").returncode == 0
    assert cluster.up() == []


def test_sigterm_during_up_stops_the_hosts_that_were_started(cluster: Cluster) -> None:
    ssh = cluster.file.parent / "bin/ssh"
    ssh.write_text(ssh.read_text().replace('*" up "*)', '*" up "*) [[ $PWD == *localhost ]] || kill -TERM "$UP";'))
    command = f"UP=$$ exec {SCRIPTS}/cluster-up.sh --insecure {cluster.file}"
    done = subprocess.run(["bash", "-c", command], env=cluster.environment, capture_output=True, text=True, timeout=60)
    assert done.returncode == 143, done.stderr
    assert "stopping the daemons that this script started" in done.stdout
    assert cluster.up() == []
