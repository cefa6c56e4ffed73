"""A suite that was told no address: programs of its user find it, and its sockets stay its own."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator

import pytest

from support.suite import Suite, suite

pytestmark = pytest.mark.suite


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Suite]:
    with suite(tmp_path_factory.mktemp("s"), agents=1, private=True) as made:
        yield made


LISTENS = """
import seamark
with seamark.FailureListener(job="job") as failures:
    print("heard:", failures.wait_ready(30.0))
"""
JOINS = """
import seamark
manager = seamark.Manager(replica_id="a", rank=0, world_size=1)
manager.start_quorum()
manager.wait_quorum()
print("replicas:", manager.num_participants())
manager.shutdown()
"""


@pytest.mark.parametrize(("script", "said"), [(LISTENS, "heard: True"), (JOINS, "replicas: 1")])
def test_a_script_without_an_address_finds_it(cluster: Suite, script: str, said: str) -> None:
    command = [sys.executable, "-c", script]
    done = subprocess.run(command, env=cluster.env, capture_output=True, text=True, timeout=120, check=False)
    assert said in done.stdout, done.stderr


@pytest.mark.parametrize("options", [(), ("--save",)], ids=["running", "saved"])
def test_a_script_finds_the_ports_and_keys_of_its_cluster(
    tmp_path_factory: pytest.TempPathFactory, options: tuple[str, ...]
) -> None:
    made = Suite(tmp_path_factory.mktemp("s"), agents=1, keys=True)
    made.env["HOME"] = str(made.home)
    bare = {name: value for name, value in made.env.items() if not name.startswith("SEAMARK_")}
    try:
        made.command("up", *options)
        command = [sys.executable, "-c", LISTENS + JOINS]
        done = subprocess.run(command, env=bare, capture_output=True, text=True, timeout=120, check=False)
    finally:
        made.end()
    assert done.stdout.splitlines() == ["heard: True", "replicas: 1"], done.stderr


def test_a_second_daemon_does_not_take_the_socket_of_the_first(cluster: Suite) -> None:
    for role in ("lighthouse", "coordinator"):
        code = f"from seamarkd.{role}.main import main; main()"
        # With a state of its own: only the socket is in its way.
        env = cluster.env | {"XDG_STATE_HOME": str(cluster.home / "other")}
        done = subprocess.run(
            [sys.executable, "-c", code], env=env, capture_output=True, text=True, timeout=60, check=False
        )
        assert (done.returncode, f"is another {role} running?" in done.stderr) == (78, True), done.stderr
    cluster.wait_healthy()
