"""The benchmark of a whole run finds the costs that were put into made-up runs."""

import dataclasses
import itertools
import json
from pathlib import Path
from xml.etree import ElementTree

import pytest
from click.testing import CliRunner

import whole_run
from harness.lost_time import Costs, Cycle, Kill, Plan, Step, costs, cpu_per_step
from harness.lost_time_report import paragraphs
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
    assert found.lost(600) == pytest.approx(0.01 + 3 / 60 + 1 / 1800 + (12 + 30) / 600)


def test_the_cpu_time_of_a_step_leaves_out_snapshots_and_replaces_the_wall_time() -> None:
    main = [*itertools.accumulate([0, 0.001, 0.003, 0.3, 0.001, 0.003])]
    assert cpu_per_step([[(each, 1.5 * each) for each in main]]) == pytest.approx((0.002, 0.001))
    found = costs(PLAN, steps({}), steps(SAVES, each=0.02), is_peer=False, in_each_step=0.002)
    assert found.mean == pytest.approx((0.001, 3, 1))


def test_the_error_of_a_difference_comes_from_the_pairs() -> None:
    def rounds(more: float, *, is_peer: bool) -> list[Costs]:
        return [Costs(1e-9, [Cycle(0, 0, 0)], {"kill": Kill(pause + more, 0, 0)}, is_peer) for pause in (36, 72, 108)]

    _, computed = paragraphs({"seamark": rounds(36, is_peer=False), "dcp": rounds(0, is_peer=True)})
    assert "| a kill every hour | 3.00 ± 2.48 % | 2.00 ± 2.48 % | +1.00 ± 0.00 |" in computed


def test_an_untuned_script_repeats_half_of_its_interval_even_after_a_preemption() -> None:
    script = Costs(1, [Cycle(0, 18, 0)], {"preemption": Kill(100, 0, 0)}, is_peer=True, is_tuned=False)
    assert script.lost(10_000, {"preemption": 1.0}) == pytest.approx(0.01 + 1000 / 10_000)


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


@pytest.mark.parametrize(("bits", "is_right"), [("of a new start", True), ("plain", False)])
def test_a_system_that_starts_over_must_end_like_a_new_start(bits: str, is_right: bool) -> None:
    runs = {
        "nothing": {"bits": ["plain"], "steps": steps({})},
        "dcp": {"bits": [bits], "steps": steps({})[:33] + steps({})},
    }
    workload = {
        "bits_after_new_start": ["of a new start"],
        "rounds": [{"plan": dataclasses.asdict(PLAN), "runs": runs}],
    }
    assert ("dcp" in whole_run.evaluate(workload)[0]) == is_right
