"""What other users of a host can do with a suite that was started with the default settings: nothing."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator

import pytest

from support.users import Host, host

pytestmark = [
    pytest.mark.suite,
    pytest.mark.skipif(os.geteuid() != 0, reason="needs root, to be several users"),
]

ALICE, BOB = 61_001, 61_002
RUN = ("run", "--preload", "none", "--restart-policy", "any-failed")


@pytest.fixture(scope="module")
def machine() -> Iterator[Host]:
    with host() as made:
        script = made.root / "tmp/who.py"
        script.write_text("import os; print('ran as', os.getuid(), os.environ['SEAMARK_LIGHTHOUSE_ADDRESS'])")
        script.chmod(0o644)
        yield made


@pytest.mark.parametrize(("owner", "run_directory"), [(0, "/run/seamark"), (ALICE, f"/tmp/seamark-{ALICE}")])
def test_a_default_suite_serves_its_user_alone(machine: Host, owner: int, run_directory: str) -> None:
    try:
        up = machine.seamark(owner, "up")
        assert (up.returncode, up.stderr) == (0, ""), up
        alone = machine.seamark(BOB, *RUN, "--name", "bob", "/tmp/who.py")
        assert alone.returncode == 0, alone
        assert "you have no cluster here" in alone.stderr
        for variable, name in (("COORDINATOR_ADDRESS", "coordinator"), ("LIGHTHOUSE_ADDRESS", "lighthouse")):
            address = f"ipc://{run_directory}/suite/{name}"
            status = machine.seamark(BOB, "status", "--json", **{f"SEAMARK_{variable}": address})
            assert (status.returncode, json.loads(status.stdout)["coordinator"]) == (2, None), status
        in_its_directory = machine.seamark(BOB, "status", SEAMARK_PATHS_RUN=run_directory)
        assert in_its_directory.returncode == 78, in_its_directory
        own = machine.seamark(owner, *RUN, "--name", "own", "--log-dir", f"/tmp/home-{owner}/logs", "/tmp/who.py")
        assert own.returncode == 0, own
        log = (machine.root / f"tmp/home-{owner}/logs/rank_0.log").read_text()
        assert log == f"ran as {owner} ipc://{run_directory}/suite/lighthouse\n"
        jobs = json.loads(machine.seamark(owner, "status", "--json").stdout)["coordinator"]["jobs"]
        assert [job["job"] for job in jobs] == ["own"]
    finally:
        machine.seamark(owner, "down")


def test_each_user_has_a_suite(machine: Host) -> None:
    try:
        for user in (ALICE, BOB):
            up = machine.seamark(user, "up")
            assert up.returncode == 0, up
        pids = {
            json.loads(machine.seamark(user, "status", "--json").stdout)["coordinator"]["pid"] for user in (ALICE, BOB)
        }
        assert len(pids) == 2
    finally:
        for user in (ALICE, BOB):
            machine.seamark(user, "down")


def test_a_directory_that_another_user_has_made_is_not_trusted(machine: Host) -> None:
    """Below /tmp everybody can make the directory that is another's by its name, and listen there."""
    made = machine.as_user(BOB, "mkdir", "-p", "/tmp/seamark-61003/suite")
    assert made.returncode == 0, made
    said = machine.seamark(61_003, *RUN, "--name", "carol", "/tmp/who.py")
    assert (said.returncode, f"/tmp/seamark-61003 belongs to user {BOB}" in said.stderr) == (78, True), said


def test_explicit_ports_without_keys_need_insecure(machine: Host) -> None:
    ports = {
        "SEAMARK_LIGHTHOUSE_ADDRESS": "tcp://127.0.0.1:20710",
        "SEAMARK_LIGHTHOUSE_EVENTS": "tcp://127.0.0.1:20711",
        "SEAMARK_COORDINATOR_ADDRESS": "tcp://127.0.0.1:20712",
    }
    try:
        refused = machine.seamark(ALICE, "up", **ports)
        assert (refused.returncode, "could run programs as you" in refused.stderr) == (78, True), refused
        up = machine.seamark(ALICE, "up", "--insecure", **ports)
        assert up.returncode == 0, up
        (warning,) = up.stderr.splitlines()
        assert "every user of this host can run programs as you" in warning
        assert "security.keys" in warning
        found = json.loads(machine.seamark(ALICE, "status", "--json").stdout)
        assert found["coordinator"]["pid"], "its own user finds it without the addresses"
        doctor = machine.seamark(ALICE, "doctor")
        assert f"every user of this host can run programs as user {ALICE}" in doctor.stdout
        assert machine.seamark(BOB, "status").returncode == 2, "another user's is not looked for"
    finally:
        machine.seamark(ALICE, "down")
