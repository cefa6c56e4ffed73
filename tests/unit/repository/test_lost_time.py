"""The benchmark with a local disk finds the costs that were put into made-up runs."""

import dataclasses
import json
from pathlib import Path

import pytest
from click.testing import CliRunner

import local_disk
from harness import floor, schedule
from harness.lost_time import DAY, HOUR, KINDS, MIX, Costs, Cycle, Kill, Plan, Step, costs
from harness.lost_time_report import paragraphs
from harness.processes import SystemFailed
from seamark._storage import host_plan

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


def test_reported_snapshots_are_found_at_any_distance() -> None:
    marked = [step._replace(has_snapshot=step.seconds > 2) for step in steps({10: 3, 21: 3, 32: 3})]
    assert costs(PLAN, steps({}), marked, is_peer=False).mean == pytest.approx((0, 3, 0))


def test_the_cpu_time_of_a_step_replaces_the_wall_time() -> None:
    found = costs(PLAN, steps({}), steps(SAVES, each=0.02), is_peer=False, in_each_step=0.002)
    assert found.mean == pytest.approx((0.001, 3, 1))


def reports(extra: dict[int, float], each: float, snapshot: int | None = None) -> floor.Lines:
    lines, clock = [], 0.0
    for step in range(300):
        clock += each + extra.get(step, 0)
        lines += [{"snapshot": True, "at": step - 0.5}] * (step == snapshot)
        lines.append({"step": step, "at": step, "cpu": (clock, 1.5 * clock)})
    return lines


def test_the_floor_has_the_rare_votes_of_a_settled_run_but_not_the_frequent_ones_after_a_snapshot() -> None:
    votes = dict.fromkeys((12, 14, 18, 26, 42, 74, 134, 194, 254), 600e-6)
    pair = floor.pair([reports(votes | {10: 0.3}, 1020e-6, snapshot=10)], [reports({}, 1000e-6)], 90, 120)
    assert pair.floor == pytest.approx(30e-6)
    assert pair.after_snapshot == pytest.approx(4.5 * 600e-6)
    assert pair.control.others == pytest.approx(500e-6)


def test_a_run_that_has_not_settled_has_no_floor() -> None:
    with pytest.raises(ValueError, match="not had enough time"):
        floor.pair([reports({}, 1, snapshot=100)], [reports({}, 1)], 90, 120)


@pytest.mark.parametrize(
    ("snapshots", "expected"),
    [(30, (1 / 30, 1 / 90, 30, 90)), (70, (1 / 50, 1 / 100, 58, 100)), (500, (1 / 100, 1 / 100, 100, 100))],
)
def test_a_checkpoint_uses_a_near_snapshot_or_takes_its_own(snapshots: float, expected: tuple[float, ...]) -> None:
    assert schedule.following(host_plan.HostPlan(snapshots, 100, 80, 0, 0, 0), step=1) == pytest.approx(expected)


def system(*, is_peer: bool, kinds: tuple[str, ...] = KINDS, pause: float = 10) -> Costs:
    return Costs(1, [Cycle(0, 0.3, 0)], dict.fromkeys(kinds, Kill(pause, 0, 0)), is_peer)


def test_seamark_learns_the_rate_of_failures_which_a_peer_is_told() -> None:
    ours, peer = system(is_peer=False), system(is_peer=True)
    assert ours.schedule(HOUR).between_copies == pytest.approx(peer.schedule(HOUR).between_copies, rel=0.15)
    assert (
        ours.lost(30 * DAY, length=DAY) > ours.lost(30 * DAY) > peer.lost(30 * DAY) == peer.lost(30 * DAY, length=DAY)
    )


@pytest.mark.parametrize(("is_peer", "seconds"), [(True, 0), (False, 540)])
def test_only_seamark_has_a_shorter_default_timeout_for_deadlocks(is_peer: bool, seconds: float) -> None:
    found = system(is_peer=is_peer)
    gain = found.lost(HOUR, MIX) - found.lost(HOUR, MIX, timeouts=found.default_timeouts)
    assert gain == pytest.approx(MIX["deadlock"] * seconds / HOUR)


def test_a_fault_that_one_round_has_had_has_no_error_and_counts_in_all_rounds() -> None:
    rounds = [system(is_peer=True), *[system(is_peer=True, kinds=("kill",))] * 2]
    measured, computed = paragraphs({"dcp": rounds, "lm-resiliency": rounds[1:]})
    assert "| a deadlock (pause + afterwards) | 10.0 s (10.0 + 0.0) |  |" in measured
    assert f"| a failure every hour | {100 * rounds[0].lost(HOUR, MIX):.2f} ± 0.00 % |\n" in computed


def test_the_error_of_the_floor_is_part_of_seamarks() -> None:
    pairs = [floor.Pair(floor.CpuPerStep(main, 0, 0), floor.CpuPerStep(0, 0, 0), 1) for main in (0.01, 0.02, 0.03)]
    measured, computed = paragraphs({"seamark": [system(is_peer=False)] * 3}, pairs)
    assert "2.000 ± 2.484 %" in measured
    assert "± 2.484 %" in computed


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


@pytest.mark.parametrize(
    ("kind", "seconds"), [("kill", 210), ("hang", 810), ("deadlock", 810), ("preemption", 10), ("lost host", 210)]
)
def test_a_peer_has_its_best_interval_for_each_kind_of_fault(kind: str, seconds: float) -> None:
    peer = Costs(1, [Cycle(0, 1.5, 0.5)], {kind: Kill(10, 0, 0)}, is_peer=True)
    assert peer.lost(10_000, {kind: 1.0}) == pytest.approx(seconds / 10_000, rel=0.01)


@pytest.mark.parametrize("plan", [local_disk.QUICK_PLAN, local_disk.PLAN])
def test_phases_have_whole_intervals_and_kills_are_halfway(plan: Plan) -> None:
    assert plan.steady % plan.interval == plan.after_kill % plan.interval == 0
    assert [step % plan.interval for step in plan.kills] == [plan.interval / 2] * plan.faults


def test_a_restart_without_a_kill_is_an_error() -> None:
    with pytest.raises(SystemFailed, match="1 restarts for 0 faults"):
        local_disk.finished_steps([[{"pid": 1, "step": 0}, {"pid": 2, "step": 1}]], 0, 0)


@pytest.mark.parametrize(("bits", "code"), [("right", 0), ("wrong", 1)])
def test_only_systems_with_the_right_bits_are_shown(tmp_path: Path, bits: str, code: int) -> None:
    runs = {name: {"bits": ["right"], "steps": steps({})} for name in ("nothing", "seamark", "dcp")}
    runs["dcp"]["bits"] = [bits]
    workload = {"settings": local_disk.SETTINGS, "rounds": [{"plan": dataclasses.asdict(PLAN), "runs": runs}]}
    (tmp_path / "a.json").write_text(json.dumps({"workload": workload}))
    result = CliRunner().invoke(local_disk.main, ["--redraw", f"{tmp_path}/a.json"])
    assert (result.exit_code, "bits differ" in result.output) == (code, bool(code))
    assert ("dcp.async_save" in result.output) == (not code)


def test_a_failed_run_loses_only_its_round() -> None:
    good = {"bits": ["right"], "steps": steps({})}
    rounds = [{"nothing": good, "dcp": {"error": "it has crashed"}}, {"dcp": good}]
    systems, errors = local_disk.evaluate(
        {"rounds": [{"plan": dataclasses.asdict(PLAN), "runs": runs} for runs in rounds]}
    )
    assert (len(systems["dcp"]), errors) == (1, ["dcp: it has crashed"])


def test_later_rounds_have_only_a_kill_once_a_system_has_had_all_faults(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    results = iter([{"error": "it has crashed"}, {"seconds": 100.0}, {"seconds": 50.0}])
    monkeypatch.setattr(local_disk, "train", lambda *_: next(results))
    workload = local_disk.new_workload(rounds=3, longer=1)
    for number in range(3):
        local_disk.add_run(workload, number, "dcp", "python", tmp_path, full_rounds=1)
    assert [run["faults"] for turn in workload["rounds"] for run in turn["runs"].values()] == [5, 5, 1]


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
    assert ("dcp" in local_disk.evaluate(workload)[0]) == is_right
