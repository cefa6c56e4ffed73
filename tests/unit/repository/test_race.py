"""The rules of the race find the costs that were put into made-up runs."""

import json
import math
import re
from pathlib import Path
from statistics import fmean

import click
import pytest
from click.testing import CliRunner

import whole_run
from race import long_run, rules
from race.long_run import Measured
from race.rules import ALL, FAULTS, KILL, LOST, MEMORY, NOTICE, OTHER_HOST, STORAGE, Conditions, Outcome, RaceStep, Span


@pytest.mark.parametrize("rounds", [1, 3, 4])
def test_each_fault_is_spread_evenly_over_the_cycle(rounds: int) -> None:
    middles = [(part + 0.5) / rounds for part in range(rounds)]
    for kind in FAULTS:
        assert sorted(phases[kind] for phases in rules.phases(rounds, seed=7)) == middles


def plan(**changes: object) -> dict[str, object]:
    usual = {"conditions": Conditions()._asdict(), "faults": [*FAULTS], "rounds": 3, "slowdowns": [1.0, 5.0]}
    return usual | {"steps": 1500, "seed": 0} | changes


def test_both_systems_get_the_same_phases_and_conditions() -> None:
    entries = {tuple(key.values()): entry for key, entry in whole_run.entries(plan(), {"dcp": "", "seamark": ""})}
    assert len(entries) == 12
    for (_, slowdown, number), entry in entries.items():
        ours = entries["seamark", slowdown, number]
        assert entry.phases.items() <= ours.phases.items()
        assert entry.conditions == Conditions(write=40 * slowdown)


@pytest.mark.parametrize(
    ("saves", "interval", "expected"),
    [
        ([], 80, math.inf),
        ([Span(0, 40)], 80, 60),
        ([Span(0, 200)], 80, 250),
        ([Span(0, 10)], None, math.inf),
        ([Span(0, 10), Span(40, 50), Span(120, 130)], None, 145),
    ],
)
def test_a_fault_comes_at_its_phase_after_a_complete_save(
    saves: list[Span], interval: float | None, expected: float
) -> None:
    assert rules.due(saves, 0.25, interval) == expected


@pytest.mark.parametrize(
    ("rates", "expected"),
    [
        ([0, 0, *[100] * 10, 0, 0, 0, *[100] * 10, 0, 0], [Span(2, 12), Span(15, 25)]),
        ([*[100] * 5, 0, 0, 0, *[100] * 5, 0, 0], [Span(0, 13)]),
        ([*[100] * 5, *[0] * 10, *[100] * 10, 0, 0], [Span(15, 25)]),
        ([5] * 300, []),
        ([100] * 20, []),
    ],
    ids=["two", "with a gap", "after a probe", "small messages", "under way"],
)
def test_a_transfer_has_the_whole_state_and_has_ended(rates: list[int], expected: list[Span]) -> None:
    found: list[Span] = []
    transfers = rules.Transfers(1000, 10, found, now=0, count=0)
    for second in range(1, len(rates) + 1):
        transfers.add(second, sum(rates[:second]))
    assert found == expected


@pytest.mark.parametrize(
    ("downloaded", "received", "source"),
    [([1, 1], 5, MEMORY), ([1, 60], 100, OTHER_HOST), ([0, 100], 5, STORAGE), ([100, 100], 100, STORAGE)],
)
def test_the_traffic_shows_the_source_of_a_resume(downloaded: list[int], received: int, source: str) -> None:
    assert rules.source_of(100, downloaded, received) == source


def steps_with_a_restart(resumed: int, pause: float = 30, stalled: int = -1) -> list[RaceStep]:
    """Steps of 1 s. The first start ends with step 19 at 20 s, and the step ``stalled`` takes 2 s more after it."""
    before = [RaceStep(0, number, number + 1, False) for number in range(20)]
    after = [
        RaceStep(1, number, 21 + pause + number - resumed + 2 * (0 <= stalled <= number), number == stalled)
        for number in range(resumed, resumed + 20)
    ]
    return before + after


@pytest.mark.parametrize(
    ("kind", "resumed", "stalled", "expected"),
    [
        (KILL, 15, -1, Outcome(30, 5, MEMORY, False)),
        (KILL, 15, 17, Outcome(32, 5, MEMORY, False)),
        (KILL, 15, 30, Outcome(30, 5, MEMORY, False)),
        (NOTICE, 20, -1, Outcome(30, 0, MEMORY, True)),
        (NOTICE, 15, -1, Outcome(30, 5, MEMORY, False)),
    ],
)
def test_the_pause_has_the_delays_after_a_restart_but_no_repeated_steps(
    kind: str, resumed: int, stalled: int, expected: Outcome
) -> None:
    fault = {"kind": kind, "at": 18.5, "source": MEMORY}
    assert rules.outcomes(steps_with_a_restart(resumed, stalled=stalled), [fault]) == {kind: expected}


def test_a_restart_without_a_fault_is_an_error() -> None:
    with pytest.raises(ValueError, match="1 restarts for 0 faults"):
        rules.outcomes(steps_with_a_restart(15), [])


def test_a_new_start_is_no_resume() -> None:
    with pytest.raises(ValueError, match="began anew"):
        rules.outcomes(steps_with_a_restart(0), [{"kind": KILL, "at": 20, "source": MEMORY}])


def peer(write: float, notice: Outcome) -> Measured:
    faults = {KILL: [Outcome(100, 0, STORAGE, False)], LOST: [Outcome(120, 0, STORAGE, False)], NOTICE: [notice]}
    return Measured(1, 0.5, 100, write, 0, faults)


@pytest.mark.parametrize(("write", "interval"), [(40, 100), (200, 200)])
def test_the_peer_has_the_best_interval_that_its_storage_allows(write: float, interval: float) -> None:
    lost = long_run.lost_by_peer(peer(write, Outcome(150, 0, STORAGE, False)), {long_run.HANG: 1}, 10_000)
    assert lost == pytest.approx(0.5 / interval + (60 + 100 + write + interval / 2) / 10_000)


def test_the_peer_is_not_charged_for_a_notice_that_is_too_short_for_its_save() -> None:
    slow = peer(40, Outcome(150, 70, STORAGE, False))
    assert long_run.lost_by_peer(slow, {NOTICE: 0.5, ALL: 0.5}, 7200) == long_run.lost_by_peer(slow, {LOST: 1}, 7200)


def test_a_peer_that_saves_within_the_notice_loses_only_the_pause() -> None:
    lost = long_run.lost_by_peer(peer(10, Outcome(150, 0, STORAGE, True)), {NOTICE: 1}, 10_000)
    assert lost == pytest.approx(150 / 10_000, rel=1e-3)


@pytest.mark.parametrize(("between_snapshots", "expected"), [(1, 10 + 25), (200, 10 + 100)])
def test_a_copy_waits_for_the_link_and_for_a_snapshot(between_snapshots: float, expected: float) -> None:
    assert long_run.age_on_other_host(10, between_snapshots) == pytest.approx(expected)


def test_seamark_loses_more_the_farther_the_measured_resume_had_to_go() -> None:
    def lost(*sources: str, is_saved: bool = False, write: float = 200) -> float:
        faults = {NOTICE: [Outcome(50, 0, source, is_saved) for source in sources]}
        return long_run.lost_by_seamark(Measured(1, 0.5, 25, write, 10, faults), {NOTICE: 1}, 7200)

    assert lost(OTHER_HOST, is_saved=True) < lost(OTHER_HOST) < lost(OTHER_HOST, STORAGE) < lost(STORAGE)
    # On slower storage, the interval of checkpoints depends on the share of these resumes too.
    each = [lost(OTHER_HOST, write=20), lost(STORAGE, write=20)]
    assert lost(OTHER_HOST, STORAGE, write=20) == pytest.approx(fmean(each), rel=0.05)


RIGHT = {"bits": ["a", "b"], "logs": ["c", "d"]}


def race(system: str, pause: float, **changes: object) -> dict[str, object]:
    fault = {"kind": KILL, "at": 20, "source": STORAGE, "cpu_busy": 0.5}
    found = {"steps": steps_with_a_restart(15, pause), "faults": [fault], "writes": [], "copies": [], "cpu_busy": 0.2}
    return {"system": system, "slowdown": 1.0, "round": 0} | RIGHT | found | changes


def result_file(directory: Path, *races: dict[str, object]) -> Path:
    path = directory / "result.json"
    path.write_text(json.dumps({"plan": plan(), "reference": RIGHT, "races": races}))
    return path


def test_the_table_has_each_pause_and_the_ratio(tmp_path: Path) -> None:
    races = race("seamark", 10), race("seamark", 20, round=1), race("dcp", 75, logs=["repeated", "lost"])
    result = CliRunner().invoke(whole_run.main, ["--redraw", str(result_file(tmp_path, *races))])
    assert result.exit_code == 0
    assert "| a kill | Seamark | storage | 15 s (10 to 20) | 5 | 20 s (15 to 25) | 0.25 |" in result.output
    assert "| a kill | dcp.async_save | storage | 75 s | 5 | 80 s |  |" in result.output
    assert "computed" not in result.output


def test_the_summary_keeps_measured_and_computed_figures_apart(tmp_path: Path) -> None:
    def with_all_faults(system: str, pause: float, kinds: tuple[str, ...]) -> dict[str, object]:
        """Each start has 20 steps, of which one has a stall, and repeats 5."""
        steps = [
            RaceStep(start, 15 * start + index, start * (20.5 + pause) + index + 0.5 * (index >= 12), index == 12)
            for start in range(len(kinds) + 1)
            for index in range(20)
        ]
        ends = [step.ended for step in steps[19::20]]
        faults = [
            {"kind": kind, "at": at, "source": STORAGE, "cpu_busy": 0.5} for kind, at in zip(kinds, ends, strict=False)
        ]
        return race(system, pause, steps=steps, faults=faults, writes=[Span(0, 40)], copies=[Span(0, 10)])

    path = result_file(tmp_path, with_all_faults("seamark", 35, FAULTS), with_all_faults("dcp", 75, FAULTS[:3]))
    output = CliRunner().invoke(whole_run.main, ["--redraw", str(path)]).output
    assert "| both hosts preempted | Seamark | storage | 35 s |  |  |  |" in output
    assert "| the stall of a copy | 0.50 s | 0.50 s |" in output
    assert "| A lost host, measured | 40 s / 80 s (0.50) |" in output
    # The peer: 0.5 s of 85, and 75 s, the write and half an interval for each failure.
    assert re.search(r"\| Spot machines, a failure every 2 hours, computed \| [\d.]+ % / 2\.8 % ", output)


@pytest.mark.parametrize("wrong", [{"bits": ["a", "x"]}, {"logs": ["c", "x"]}, {"error": "it has crashed"}])
def test_a_wrong_race_fails_the_benchmark_and_is_run_again(tmp_path: Path, wrong: dict[str, object]) -> None:
    path = result_file(tmp_path, race("seamark", 10, **wrong), race("dcp", 75))
    result = CliRunner().invoke(whole_run.main, ["--redraw", str(path)])
    assert result.exit_code == 1
    assert "FAILED seamark-1x-1" in result.output
    assert "Seamark" not in result.output
    assert [each["system"] for each in whole_run.earlier_races(path, plan())] == ["dcp"]


def test_races_with_other_options_are_not_continued(tmp_path: Path) -> None:
    with pytest.raises(click.UsageError, match="other options"):
        whole_run.earlier_races(result_file(tmp_path), plan(seed=1))
