"""The benchmark of a whole run finds the costs that were put into made-up runs."""

import dataclasses
import json
from pathlib import Path
from xml.etree import ElementTree

import pytest
from click.testing import CliRunner

import whole_run
from harness.lost_time import DAY, Costs, Kill, Plan, Step, costs
from harness.lost_time_report import rates_ahead
from harness.processes import SystemFailed

PLAN = Plan(interval=4, warm_up=10, steady=20, after_kill=8, faults=1)


def steps(extra: dict[int, float], each: float = 0.0, drift: float = 1.0, writing: tuple[int, ...] = ()) -> list[Step]:
    return [Step(n, (2 + each + extra.get(n, 0)) * drift, drift, n in writing) for n in range(PLAN.steps)]


def system(constant: float, save: float, pause: float, periodic: bool) -> Costs:
    return Costs(1, 0, 0, 0, constant, 0, save, 1, [Kill(pause, 0, 0)], periodic)


def test_a_slower_machine_is_no_cost() -> None:
    found = costs(PLAN, steps({}), steps({}, drift=1.1), periodic=False)
    assert (found.clock, found.steady, *found.kills[0]) == pytest.approx((0.1, 0, 0, 0, 0))


def test_start_snapshots_saves_and_kills_are_told_apart() -> None:
    run = steps({1: 5, 17: 1, 18: 2, 29: 1, 30: 4, 32: 1}, each=0.02, writing=(18, 29))
    found = costs(PLAN, steps({}), run, periodic=False)
    assert (found.start, found.constant, found.save, *found.kills[0]) == pytest.approx((5, 0.01, 3, 4.02, 0, 0.98))
    assert found.lost(1000) == pytest.approx(0.01 + 3 / 300 + 5 / 1000)


def test_a_save_that_does_not_end_is_not_scaled() -> None:
    found = costs(PLAN, steps({}), steps({25: 4}, writing=tuple(range(20, 30))), periodic=False)
    assert (found.save, found.constant) == (None, pytest.approx(0.1))


def test_repeated_steps_are_no_part_of_the_pause() -> None:
    run = steps(dict.fromkeys(range(4, PLAN.steps, 4), 3))
    run[30:30] = [Step(28, 17, 1), Step(29, 2, 1)]
    found = costs(PLAN, steps({}), run, periodic=True)
    assert (found.constant, found.save, *found.kills[0]) == pytest.approx((0, 3, 15, 2, 0))


@pytest.mark.parametrize("save", [-0.1, 0.001, 0.7, 5])
def test_no_interval_is_better_for_a_peer(save: float) -> None:
    peer = system(0, save, 10, periodic=True)
    assert peer.lost(DAY) == min(peer.lost(DAY, interval) for interval in range(1, 2000))


@pytest.mark.parametrize(
    ("constant", "pause", "said"),
    [(0, 1, "at each rate"), (0.01, 1, "from a fault every 11 h on"), (0.5, 1, "at no rate"), (0, 200, "between")],
)
def test_it_says_where_seamark_is_ahead(constant: float, pause: float, said: str) -> None:
    assert said in rates_ahead(system(constant, 0, pause, periodic=False), system(0, 2, 10, periodic=True))


@pytest.mark.parametrize("plan", [whole_run.QUICK_PLAN, *(plan for plan, _ in whole_run.WORKLOADS.values())])
def test_phases_have_whole_intervals_and_kills_are_halfway(plan: Plan) -> None:
    assert plan.steady % plan.interval == plan.after_kill % plan.interval == 0
    assert [step % plan.interval for step in plan.kills] == [plan.interval / 2] * plan.faults


def test_a_restart_without_a_kill_is_an_error() -> None:
    with pytest.raises(SystemFailed, match="1 restarts for 0 kills"):
        whole_run.finished_steps([[{"pid": 1, "step": 0}, {"pid": 2, "step": 1}]], 0, 0)


@pytest.mark.parametrize(("bits", "code"), [("right", 0), ("wrong", 1)])
def test_only_systems_with_the_right_bits_are_drawn(tmp_path: Path, bits: str, code: int) -> None:
    runs = {name: {"bits": ["right"], "steps": steps({})} for name in ("nothing", "seamark", "dcp")}
    runs["dcp"]["bits"] = [bits]
    workload = {"settings": whole_run.WORKLOADS["large"][1], "plan": dataclasses.asdict(PLAN), "runs": runs}
    (tmp_path / "a.json").write_text(json.dumps({"workloads": [workload]}))
    result = CliRunner().invoke(whole_run.main, ["--redraw", f"{tmp_path}/a.json", "--svg", f"{tmp_path}/a.svg"])
    assert (result.exit_code, "bits differ" in result.output) == (code, bool(code))
    assert ("dcp.async_save" in ElementTree.parse(tmp_path / "a.svg").getroot().itertext()) == (not code)
