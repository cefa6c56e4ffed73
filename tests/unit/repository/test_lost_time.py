"""The benchmark of a whole run finds the costs that were put into made-up runs."""

import dataclasses
import json
from pathlib import Path
from xml.etree import ElementTree

import pytest
from click.testing import CliRunner

import whole_run
from harness.lost_time import Costs, Cycle, Kill, Plan, Step, costs
from harness.processes import SystemFailed

PLAN = Plan(interval=6, warm_up=9, steady=24, after_kill=6, faults=1)
SAVES = dict.fromkeys(range(6, PLAN.steps, 6), 3) | dict.fromkeys(range(7, PLAN.steps, 6), 1)


def steps(extra: dict[int, float], each: float = 0.0, drift: float = 1.0) -> list[Step]:
    return [Step(n, (2 + each + extra.get(n, 0)) * drift, drift) for n in range(PLAN.steps)]


def test_a_slower_machine_is_no_cost() -> None:
    found = costs(PLAN, steps({}), steps({}, drift=1.1), is_peer=False)
    assert (*found.mean, *found.faults["kill"]) == pytest.approx([0] * 6)


def test_hooks_copies_writes_and_a_kill_are_told_apart() -> None:
    found = costs(PLAN, steps({}), steps(SAVES | {33: 10, 34: 2}, each=0.02), is_peer=False)
    assert (*found.mean, *found.faults["kill"]) == pytest.approx((0.01, 3, 1, 10.02, 0, 1.98))
    assert found.lost(600) == pytest.approx(0.01 + 3 / 60 + 1 / 300 + (12 + 30) / 600)
    assert found.noise(600) == pytest.approx(0)


def test_repeated_steps_are_no_part_of_the_pause() -> None:
    run = steps(SAVES)
    run[33:33] = [Step(31, 17, 1), Step(32, 2, 1)]
    assert costs(PLAN, steps({}), run, is_peer=True).faults["kill"][:2] == (15, 2)


@pytest.mark.parametrize(("kind", "seconds"), [("kill", 210), ("hang", 810), ("preemption", 10), ("lost host", 210)])
def test_a_peer_has_its_best_interval_for_each_kind_of_fault(kind: str, seconds: float) -> None:
    peer = Costs(1, [Cycle(0, 1.5, 0.5)], {kind: Kill(10, 0, 0)}, is_peer=True, timeout=600)
    assert peer.lost(10_000, {kind: 1.0}) == pytest.approx(seconds / 10_000, rel=0.01)


@pytest.mark.parametrize("plan", [whole_run.QUICK_PLAN, *(plan for plan, _ in whole_run.WORKLOADS.values())])
def test_phases_have_whole_intervals_and_kills_are_halfway(plan: Plan) -> None:
    assert plan.steady % plan.interval == plan.after_kill % plan.interval == 0
    assert [step % plan.interval for step in plan.kills] == [plan.interval / 2] * plan.faults


def test_a_restart_without_a_kill_is_an_error() -> None:
    with pytest.raises(SystemFailed, match="1 restarts for 0 faults"):
        whole_run.finished_steps([[{"pid": 1, "step": 0}, {"pid": 2, "step": 1}]], 0, 0)


@pytest.mark.parametrize(("bits", "code"), [("right", 0), ("wrong", 1)])
def test_only_systems_with_the_right_bits_are_drawn(tmp_path: Path, bits: str, code: int) -> None:
    runs = {name: {"bits": ["right"], "steps": steps({})} for name in ("nothing", "seamark", "dcp")}
    runs["dcp"]["bits"] = [bits]
    workload = {
        "settings": whole_run.WORKLOADS["large"][1],
        "rounds": [{"plan": dataclasses.asdict(PLAN), "runs": runs}],
    }
    (tmp_path / "a.json").write_text(json.dumps({"workloads": [workload]}))
    result = CliRunner().invoke(whole_run.main, ["--redraw", f"{tmp_path}/a.json", "--svg", f"{tmp_path}/a.svg"])
    assert (result.exit_code, "bits differ" in result.output) == (code, bool(code))
    assert ("dcp.async_save" in ElementTree.parse(tmp_path / "a.svg").getroot().itertext()) == (not code)
