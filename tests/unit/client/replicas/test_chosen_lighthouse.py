"""Which lighthouse a loop for torchft uses under each launcher."""

from __future__ import annotations

import pytest

from seamark.torchft.manager import chosen_lighthouse
from seamarkd.agent.actions.start_workers import with_defaults

AGENT = {"SEAMARK_LIGHTHOUSE_ADDRESS": "ipc:///run/suite/lighthouse", "SEAMARK_LIGHTHOUSE_EVENTS": "ipc:///run/events"}
TORCHFT, SAME = "http://localhost:24510", "tcp://localhost:24510"


@pytest.mark.parametrize(
    ("users", "chosen"),
    [
        ({}, "ipc:///run/suite/lighthouse"),
        ({"TORCHFT_LIGHTHOUSE": TORCHFT}, SAME),
        ({"TORCHFT_LIGHTHOUSE": TORCHFT, "SEAMARK_LIGHTHOUSE_ADDRESS": "tcp://head:1"}, "tcp://head:1"),
        (
            {"TORCHFT_LIGHTHOUSE": TORCHFT, "SEAMARK_LIGHTHOUSE_ADDRESS": "ipc:///run/suite/lighthouse"},
            "ipc:///run/suite/lighthouse",
        ),
    ],
)
def test_the_agents_lighthouse_counts_only_if_the_user_names_none(users: dict[str, str], chosen: str) -> None:
    worker = with_defaults(users, AGENT)
    assert chosen_lighthouse(worker) == chosen
    assert chosen_lighthouse(with_defaults(worker, AGENT)) == chosen, "a job that a worker submits"


def test_without_an_agent_the_variable_of_torchft_counts() -> None:
    assert chosen_lighthouse({}) is None
    assert chosen_lighthouse({"TORCHFT_LIGHTHOUSE": TORCHFT}) == SAME


def test_a_variable_without_effect_is_named(caplog: pytest.LogCaptureFixture) -> None:
    chosen_lighthouse({"TORCHFT_LIGHTHOUSE": TORCHFT, "SEAMARK_LIGHTHOUSE_ADDRESS": SAME})
    assert not caplog.text, "both are the same"
    chosen_lighthouse({"TORCHFT_LIGHTHOUSE": TORCHFT, "SEAMARK_LIGHTHOUSE_ADDRESS": "tcp://head:1"})
    assert (
        f"TORCHFT_LIGHTHOUSE={TORCHFT} is not used: SEAMARK_LIGHTHOUSE_ADDRESS=tcp://head:1 takes precedence"
        in caplog.text
    )


@pytest.mark.parametrize("address", ["http://localhost", "https://localhost:24510", "http://localhost:24510/path"])
def test_an_address_that_can_not_work_is_refused(address: str) -> None:
    with pytest.raises(ValueError, match=r"TORCHFT_LIGHTHOUSE is .*: set it to the address of a seamark-lighthouse"):
        chosen_lighthouse({"TORCHFT_LIGHTHOUSE": address})
