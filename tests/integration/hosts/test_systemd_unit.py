"""The systemd unit: what it runs, with which variables, and that systemd accepts it."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from seamarkd.cli.suite.programs import DOWN_TIMEOUT
from seamarkd.cli.suite.systemd import quoted, unit_text
from seamarkd.common.worker_exits import PREEMPTION_GRACE
from support.checkout import ROOT
from support.requirements import require

TEMPLATE = ROOT / "conf/systemd/seamark.service"
COMMAND = Path(sys.executable).parent / "seamark"
LOGIN = {
    "HOME": "/home/me",
    "PATH": "/opt/my tools/bin:/usr/bin",
    "CUDA_VISIBLE_DEVICES": "0,1",
    "XDG_RUNTIME_DIR": "/run/user/1000",
    "SHELL": "/bin/bash",
}


def unit(*, system: bool, **more: str) -> str:
    settings = Path("/home/me/.config/seamark/hosts/gpu-01.toml")
    return unit_text(TEMPLATE.read_text(), COMMAND, settings, LOGIN | more, system=system)


def values(text: str, key: str) -> list[str]:
    return [line.partition("=")[2] for line in text.splitlines() if line.startswith(f"{key}=")]


@pytest.mark.parametrize(("system", "target"), [(True, "multi-user.target"), (False, "default.target")])
def test_the_unit_starts_the_daemons_with_the_variables_of_a_login(system: bool, target: str) -> None:
    text = unit(system=system)
    assert "@" not in "".join(line for line in text.splitlines() if not line.startswith("#"))
    assert values(text, "ExecStart") == [f"{COMMAND} up"]
    assert values(text, "ExecStop") == [f"{COMMAND} down --keep-jobs"]
    assert values(text, "Environment") == [
        "HOME=/home/me",
        '"PATH=/opt/my tools/bin:/usr/bin"',
        "CUDA_VISIBLE_DEVICES=0,1",
    ]
    assert values(text, "WantedBy") == [target]
    assert "/home/me/.config/seamark/hosts/%H.toml" in values(text, "ConditionPathExists")


def test_the_unit_keeps_a_run_directory_that_the_user_has_chosen() -> None:
    assert "XDG_RUNTIME_DIR=/scratch/run" in values(unit(system=True, XDG_RUNTIME_DIR="/scratch/run"), "Environment")


def test_the_stop_timeout_of_the_unit_leaves_ranks_time_to_save() -> None:
    (seconds,) = values(TEMPLATE.read_text(), "TimeoutStopSec")
    assert int(seconds) > DOWN_TIMEOUT > PREEMPTION_GRACE


@pytest.mark.parametrize(
    ("text", "word"),
    [("/a/b-1.2", "/a/b-1.2"), ("a b", '"a b"'), ("100%", "100%%"), ('a"b\\c', '"a\\"b\\\\c"')],
)
def test_values_are_quoted_in_the_syntax_of_systemd(text: str, word: str) -> None:
    assert quoted(text) == word


@pytest.mark.parametrize("system", [True, False], ids=["system", "user"])
def test_systemd_accepts_the_unit(tmp_path: Path, system: bool) -> None:
    require(shutil.which("systemd-analyze"), "systemd-analyze is not installed")
    path = tmp_path / "seamark.service"
    path.write_text(unit(system=system))
    command = ["systemd-analyze", *([] if system else ["--user"]), "verify", "--man=no", str(path)]
    env = {"PATH": "/usr/bin:/bin", "HOME": str(tmp_path), "XDG_RUNTIME_DIR": str(tmp_path)}
    done = subprocess.run(command, env=env, capture_output=True, text=True, timeout=60)
    assert (done.returncode, [line for line in done.stderr.splitlines() if "seamark" in line]) == (0, [])
