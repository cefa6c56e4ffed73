"""A saved setting reaches the running daemons, or the commands say why it does not."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from support.standalone import wait_for
from support.suite import Suite

pytestmark = pytest.mark.suite


@pytest.fixture
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Suite]:
    """A cluster that is not started, with addresses in its environment, as cluster-up.sh gives them."""
    made = Suite(tmp_path_factory.mktemp("s"), agents=1)
    made.env["HOME"] = str(made.home)
    del made.env["SEAMARK_AGENT_SLOTS"]
    yield made
    made.end()


def logs_json(cluster: Suite) -> bool:
    return (cluster.state / "log/coordinator.log").read_text().splitlines()[-1].startswith("{")


def test_a_restart_applies_a_changed_setting_and_drops_a_removed_one(cluster: Suite) -> None:
    assert "to apply" not in cluster.command("up", "--save", SEAMARK_LOG_FORMAT="json", SEAMARK_AGENT_SLOTS="3")
    wait_for("a log in JSON", lambda: logs_json(cluster))
    said = cluster.command("up", "--save", SEAMARK_LOG_FORMAT="json", SEAMARK_AGENT_SLOTS="5")
    assert "to apply agent.slots, run: seamark restart agent\n" in said
    assert "keep" not in cluster.command("restart", "agent")
    wait_for("five slots", lambda: " 0/5" in cluster.command("status", code=None))
    said = cluster.command("up", "--save", SEAMARK_AGENT_SLOTS="5")
    assert "to apply log.format, run: seamark restart lighthouse && seamark restart coordinator && " in said
    cluster.command("restart", "coordinator")
    wait_for("a log in text", lambda: not logs_json(cluster))


def test_each_command_names_what_the_daemons_keep_from_their_start(cluster: Suite) -> None:
    cluster.command("up", "--agents", "2", SEAMARK_AGENT_HEALTH_INTERVAL="30")
    assert "keep" not in cluster.command("up"), "nothing else is configured"
    kept = "keep suite.agents = 2 instead of 1, agent.health_interval = 30.0 instead of 90.0"
    said = cluster.command("up", "--save", "--agents", "1", SEAMARK_AGENT_HEALTH_INTERVAL="90")
    assert f"{kept}: run seamark down --keep-jobs, then seamark up" in said
    assert kept in cluster.command("restart", "lighthouse")
    assert kept in cluster.command("doctor", code=None)


@pytest.mark.long
def test_an_edit_of_a_named_file_is_followed_by_its_restart_command(cluster: Suite) -> None:
    named = cluster.home / "named.toml"
    named.write_text("")
    cluster.command("up", "--save", "--config", str(named))
    named.write_text("[agent]\nhealth_timeout = 7\n")
    said = cluster.command("up", "--save", "--config", str(named))
    assert "to apply agent.health_timeout, run: seamark restart agent\n" in said


@pytest.mark.long
def test_a_start_does_not_use_the_settings_that_it_replaces(cluster: Suite) -> None:
    cluster.command("up", "--save", "--agents", "2")
    cluster.command("down")
    cluster.command("up", "--save")
    assert set(cluster.programs()) == {"lighthouse", "coordinator", "agent-0"}
