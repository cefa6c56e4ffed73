"""The client that reports heartbeats and sections, and the agent's verdicts on its progress page."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from seamark import inprocess
from seamark._worker.activity.progress import Phase, ProgressPage, Timeouts
from seamark._worker.hangs.calculated_timeouts import FIRST, NEXT, largest
from seamark.fault_tolerance import RankMonitorClient, RankMonitorClientError
from seamarkd.agent.rules.hang import HangWatch, Reading

PLACE = {"ADDRESS": "ipc:///nowhere", "JOB": "job", "MEMBER": "job/0", "INCARNATION": "monitored", "GENERATION": "1"}


class Clock:
    """The time of the client and of the agent."""

    now = 1_000.0

    def monotonic(self) -> float:
        return self.now


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    made = Clock()
    monkeypatch.setattr("seamark.fault_tolerance.time", made)
    return made


@pytest.fixture(autouse=True)
def told(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """What the client has said on the terminal."""
    texts: list[str] = []
    monkeypatch.setattr("seamark.fault_tolerance.tell_user", texts.append)
    return texts


@pytest.fixture
def client(monkeypatch: pytest.MonkeyPatch, clock: Clock) -> Iterator[RankMonitorClient]:
    for name, value in PLACE.items():
        monkeypatch.setenv(f"SEAMARK_{name}", value)
    monkeypatch.setenv("RANK", "0")
    monkeypatch.setenv("WORLD_SIZE", "1")
    page = ProgressPage.from_env()
    monkeypatch.setattr("seamark.fault_tolerance.worker_page", lambda incarnation: page)
    monkeypatch.setattr("seamark._worker.activity.sections._page", lambda pid: page)
    made = RankMonitorClient()
    made.init_workload_monitoring(num_warmup_iters=1)
    yield made
    made.shutdown_workload_monitoring()
    assert page.phase is Phase.OUTSIDE


class Agent:
    """Looks at the page once a second."""

    def __init__(self, client: RankMonitorClient, clock: Clock) -> None:
        self._client = client
        self._clock = clock
        self._watch = HangWatch()

    def verdict_within(self, seconds: int) -> str:
        """What the agent does with a rank that reports nothing for this long."""
        page = self._client._page
        assert page is not None
        for _ in range(seconds):
            self._clock.now += 1.0
            reading = Reading.of(page, stopped=False, traced=False, worked=False, given_up=-1)
            verdict = self._watch.look(self._clock.now, reading)
            if verdict is not None:
                return f"{verdict.kind}: {verdict.text}"
        return ""


@pytest.fixture
def agent(client: RankMonitorClient, clock: Clock) -> Agent:
    return Agent(client, clock)


def test_a_rank_without_heartbeats_is_ended(client: RankMonitorClient, agent: Agent) -> None:
    assert agent.verdict_within(3_590) == ""
    client.send_heartbeat()
    assert agent.verdict_within(2_690) == ""
    client.send_heartbeat()
    assert agent.verdict_within(2_710).startswith("hard: it did not call ping() for 2700")


def test_the_timeout_for_the_first_heartbeat_is_an_hour(agent: Agent) -> None:
    assert agent.verdict_within(3_610).startswith("hard: it did not call ping() the first time")


def test_a_calculated_timeout_is_a_multiple_of_the_longest_interval_ever_seen(
    client: RankMonitorClient, agent: Agent
) -> None:
    for seconds in (2, 30, *[1] * 50):
        client.send_heartbeat()
        assert agent.verdict_within(seconds) == ""
    assert client.calculate_and_set_hb_timeouts()
    for seconds in (*[1] * 50, 145):
        client.send_heartbeat()
        assert agent.verdict_within(seconds) == ""
    client.send_heartbeat()
    assert agent.verdict_within(155).startswith("hard: it did not call ping() for 150.0 s (150 s are allowed)")


def test_a_step_that_takes_long_while_timeouts_are_set_is_no_hang(client: RankMonitorClient, agent: Agent) -> None:
    for _ in range(3):
        client.send_heartbeat()
        agent.verdict_within(1)
    agent.verdict_within(99)
    client.load_state_dict({"current_timeouts": {"heartbeat": {"initial": 9.0, "subsequent": 9.0}}})
    assert agent.verdict_within(100) == ""
    client.calculate_and_set_hb_timeouts()
    assert agent.verdict_within(750) == ""


def test_a_restarted_process_has_the_timeouts_of_its_checkpoint(client: RankMonitorClient, agent: Agent) -> None:
    state = {
        "current_timeouts": {
            "heartbeat": {"initial": 50.0, "subsequent": 100.0, "were_calculated": True},
            "section": {
                "section": {"step": 20.0, "setup": None},
                "out_of_section": 7.0,
                "calculated_sections": ["step"],
                "is_out_of_section_calculated": True,
            },
        }
    }
    client.load_state_dict(state)
    assert agent.verdict_within(3_590) == "", "it may have more to load than the process before"
    client.send_heartbeat()
    assert agent.verdict_within(95) == ""
    client.send_heartbeat()
    assert "(100 s are allowed)" in agent.verdict_within(105)
    client.send_heartbeat()
    client.start_section("step")
    assert "has been in section 'step' for 20.0 s" in agent.verdict_within(25)
    other = RankMonitorClient()
    other.load_state_dict(client.state_dict())
    assert other.state_dict() == client.state_dict()
    assert other.state_dict()["current_timeouts"]["heartbeat"]["subsequent"] == 100.0
    with pytest.raises(ValueError, match="heartbeat timeout subsequent='soon', which is not a number of seconds"):
        client.load_state_dict({"current_timeouts": {"heartbeat": {"subsequent": "soon"}}})


def test_timeouts_are_calculated_only_from_observed_heartbeats_and_sections(
    client: RankMonitorClient, agent: Agent
) -> None:
    client.send_heartbeat()
    client.start_section("step")
    assert not client.calculate_and_set_hb_timeouts(skip_if_not_ready=True)
    assert not client.calculate_and_set_section_timeouts(skip_if_not_ready=True)
    with pytest.raises(RankMonitorClientError, match="send two heartbeats"):
        client.calculate_and_set_hb_timeouts()
    client.end_section("step")
    assert not client.calculate_and_set_section_timeouts(["step", "other"], skip_if_not_ready=True)
    assert client.calculate_and_set_section_timeouts(["step"])
    assert client.state_dict()["current_timeouts"].keys() == {"section"}
    assert agent.verdict_within(2_690) == ""


def test_a_script_can_read_the_timeouts(client: RankMonitorClient, clock: Clock) -> None:
    heartbeats, sections = client.hb_timeouts, client.section_timeouts
    assert (heartbeats.initial, heartbeats.subsequent) == (3_600.0, 2_700.0)
    assert (heartbeats.are_valid, heartbeats.were_calculated) == (False, False)
    assert (sections.section, sections.out_of_section) == ({}, None)
    assert (sections.are_valid, sections.were_calculated) == (False, False)
    client.start_section("step")
    for _ in range(2):
        client.send_heartbeat()
        clock.now += 10.0
    client.end_section("step")
    client.calculate_and_set_hb_timeouts()
    client.calculate_and_set_section_timeouts()
    assert (client.hb_timeouts.subsequent, client.hb_timeouts.were_calculated) == (50.0, True)
    assert client.section_timeouts.section == {"step": 100.0}
    assert client.section_timeouts.calculated_sections == {"step"}
    assert client.section_timeouts.are_valid


def test_a_script_that_calculates_timeouts_unless_they_are_valid_does_so_once(
    client: RankMonitorClient, agent: Agent
) -> None:
    calculations = 0
    for step in range(6):
        if step >= 3 and not client.hb_timeouts.are_valid:
            calculations += client.calculate_and_set_hb_timeouts()
        client.send_heartbeat()
        assert agent.verdict_within(2) == ""
    assert calculations == 1
    assert "(10 s are allowed)" in agent.verdict_within(10)
    restarted = RankMonitorClient()
    restarted.load_state_dict(client.state_dict())
    assert restarted.hb_timeouts.are_valid


def test_a_script_that_resumes_just_before_the_step_at_which_it_calculates_goes_on_with_a_note(
    client: RankMonitorClient, told: list[str]
) -> None:
    client.load_state_dict(RankMonitorClient().state_dict())
    client.send_heartbeat()
    assert not client.calculate_and_set_hb_timeouts()
    (text,) = told
    assert "calculates no timeouts now" in text
    assert not client.hb_timeouts.are_valid


def test_a_script_that_asks_for_a_limit_between_sections_goes_on_and_is_told_that_there_is_none(
    client: RankMonitorClient, told: list[str]
) -> None:
    client.start_section("step")
    client.end_section("step")
    assert client.calculate_and_set_section_timeouts(["step"], calc_out_of_section=False)
    before = client.state_dict()
    assert told == []
    assert client.calculate_and_set_section_timeouts([], calc_out_of_section=True)
    assert client.state_dict() == before
    assert not client.section_timeouts.is_out_of_section_calculated
    (text,) = told
    assert "does not limit the time between two sections" in text


def test_a_loop_with_sections_needs_no_heartbeats(client: RankMonitorClient, agent: Agent) -> None:
    for seconds in (30, *[1] * 25):
        client.start_section("step")
        assert agent.verdict_within(seconds) == ""
        client.end_section("step")
        agent.verdict_within(1)
    client.calculate_and_set_section_timeouts()
    assert agent.verdict_within(4_000) == ""
    client.start_section("step")
    assert agent.verdict_within(145) == ""
    assert "has been in section 'step'" in agent.verdict_within(10)


def test_the_ranks_of_a_process_group_calculate_together(client: RankMonitorClient, clock: Clock, mesh: Any) -> None:
    for _ in range(3):
        clock.now += 10.0
        client.send_heartbeat()
    assert client.calculate_and_set_hb_timeouts()
    assert client.state_dict()["current_timeouts"]["heartbeat"]["subsequent"] == 50.0
    assert largest({FIRST: 1.0, NEXT: 3.0}, {NEXT: 2.0}, {}) == {FIRST: 1.0, NEXT: 3.0}


def test_within_a_wrapped_function_the_timeouts_of_the_wrapper_count(
    client: RankMonitorClient, clock: Clock, told: list[str]
) -> None:
    page = client._page
    assert page is not None
    page.wrapped, page.timeouts = True, Timeouts(idle=60.0)
    for _ in range(3):
        clock.now += 1.0
        client.send_heartbeat()
        client.start_section("step")
        client.end_section("step")
    assert client.calculate_and_set_hb_timeouts()
    assert "do not apply within a wrapped function" in told[0]
    assert client.calculate_and_set_section_timeouts()
    client.start_section("step")
    assert page.timeouts == Timeouts(idle=60.0)
    assert [section.timeout for section in page.sections] == [0.0]
    page.wrapped = False


def test_calls_in_the_wrong_order_raise_errors_that_name_the_mistake(
    client: RankMonitorClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert client.is_initialized
    with pytest.raises(RankMonitorClientError, match="called before"):
        client.init_workload_monitoring()
    with pytest.raises(RankMonitorClientError, match="'a' is not open"):
        client.end_section("a")
    client.start_section("a")
    with pytest.raises(RankMonitorClientError, match="'a' is open already"):
        client.start_section("a")
    other = inprocess.RankMonitorClient()
    with pytest.raises(RankMonitorClientError, match="call init_workload_monitoring"):
        other.send_heartbeat()
    monkeypatch.delenv("SEAMARK_JOB")
    with pytest.raises(RankMonitorClientError, match="start this script with `seamark run"):
        other.init_workload_monitoring()
