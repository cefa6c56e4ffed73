"""How ``seamark verify`` lines up and compares runs, and what it concludes."""

from __future__ import annotations

import math

import pytest
from msgspec.structs import replace

from seamark._protocol.messages import ResumeVerdict
from seamark._verifying.comparison import (
    Pair,
    Tolerance,
    differences,
    distance,
    locate,
    pairs,
    plan_kills,
    tolerance_of,
    typical_step,
)
from seamark._verifying.records import Kind, Step, Stop, Trace, ValueDigest
from seamarkd.cli.verify.report import Verdict, judge, kill_lines, with_checks

STEPS = 20
KILLS = plan_kills(STEPS, 2)
EXACT = Tolerance()


def tensor(number: float, kind: Kind = "parameter") -> ValueDigest:
    return ValueDigest(kind, f"#{number}", (number,), is_tensor=True)


def plain(number: float, kind: Kind = "setting") -> ValueDigest:
    return ValueDigest(kind, repr(number), (number,))


def step(number: int, kills: int = 0, noise: float = 0.0) -> Step:
    before = {"weight": tensor(100 + number + noise), "lr": plain(0.1)}
    return Step(number, kills, before, {"weight": tensor(101 + number + noise)})


def calm(noise: float = 0.0) -> Trace:
    return Trace({rank: [step(n, 0, noise) for n in range(STEPS)] for rank in (0, 1)}, [], Stop("end"))


def killed(noise: float = 0.0) -> Trace:
    """The script saves every 5 steps."""
    parts = [range(11), range(10, 13), range(10, 16), range(15, STEPS)]
    ranks = {rank: [step(n, kills, noise) for kills, part in enumerate(parts) for n in part] for rank in (0, 1)}
    return Trace(ranks, KILLS, Stop("end"), world_size=2)


def at(run: Trace, rank: int, kills: int, number: int) -> Step:
    return next(recorded for recorded in run.ranks[rank] if (recorded.kills, recorded.number) == (kills, number))


def verdict(run: Trace, tolerance: Tolerance = EXACT, reference: Trace | None = None) -> Verdict:
    return judge(reference or calm(), run, KILLS, [], tolerance)


@pytest.mark.parametrize("steps", [*range(10, 60), 1000])
def test_kills_are_in_the_second_half_with_a_step_between_them(steps: int) -> None:
    first, second, third = (kill.step for kill in plan_kills(steps, 4))
    assert steps // 2 <= first <= second - 2 <= third - 4 < steps - 4
    assert [kill.ranks for kill in plan_kills(steps, 4)] == [(0,), (3,), (0, 1, 2, 3)]
    assert [kill.ranks for kill in plan_kills(steps, 1)] == [(0,), (0,)]


def test_the_distance_is_zero_only_for_equal_bits() -> None:
    assert distance(tensor(2.0), tensor(2.0)) == distance(None, None) == 0.0
    assert distance(tensor(2.0), replace(tensor(2.0), exact="#other")) > 0.0
    assert distance(tensor(2.0), tensor(1.0)) == 0.5
    assert distance(tensor(2.0), None) == distance(ValueDigest("setting", "'a'"), ValueDigest("setting", "'b'")) == 1.0


def test_only_parameters_count_for_the_size_of_a_typical_step() -> None:
    moved = Step(0, 0, {"weight": tensor(2.0)}, {"weight": tensor(1.0), "mean": tensor(9.0, "buffer")})
    assert typical_step(Trace({0: [moved]})) == 0.5


def test_a_state_is_located_by_its_parameters() -> None:
    steps = calm().ranks[0]
    assert locate(step(7).before, steps, 12) == 7
    assert locate({**step(7, noise=0.2).before, "lr": plain(5.0)}, steps, 12) == 7


def test_trainings_that_begin_with_equal_parameters_are_told_apart() -> None:
    steps = [Step(n, 0, {"weight": tensor(1.0), "lr": plain(lr)}, {}) for n, lr in ((1, 0.1), (9, 0.01), (17, 0.001))]
    assert [locate(recorded.before, steps, 17) for recorded in steps] == [1, 9, 17]


def test_repeated_steps_are_equal_and_counted() -> None:
    found = verdict(killed())
    assert (found.is_equal, found.may_be_chance, found.lines[0]) == (True, False, "EQUAL bit by bit, in all 20 steps.")
    assert kill_lines(killed(), found) == [
        "rank 0 killed in step 11: resumed at step 10, 1 step repeated",
        "rank 1 killed in step 13: resumed at step 10, 3 steps repeated",
        "all ranks killed in step 16: resumed at step 15, 1 step repeated",
    ]


def test_the_earliest_difference_of_any_rank_is_named() -> None:
    run = killed()
    at(run, 0, 2, 10).before["weight"] = at(run, 0, 1, 11).after["weight"] = tensor(0.0)
    at(run, 1, 1, 10).before["lr"] = plain(0.2)
    found = verdict(run)
    assert found.lines[:3] == [
        "DIFFERENT: the weights differ from step 11 on.",
        "These differ too: lr.",
        "First to differ: lr is 0.2 with kills, and 0.1 without (rank 1, step 10).",
    ]
    assert (found.is_equal, found.may_be_chance, len(kill_lines(run, found))) == (False, True, 1)


def test_a_restart_from_step_0_fails_although_all_bits_are_equal() -> None:
    run = Trace({0: [*calm().ranks[0][:11], step(0, 1)]}, KILLS[:1], Stop("again"))
    found = verdict(run)
    assert (found.is_equal, found.may_be_chance, found.lines[0][:9]) == (False, False, "NO RESUME")


def test_a_run_without_all_its_kills_is_inconclusive() -> None:
    assert verdict(calm()).lines[0].startswith("NOT SHOWN")
    assert verdict(replace(calm(), kills=KILLS)).lines[0].startswith("NOT SHOWN")


def test_a_rank_that_ends_early_differs() -> None:
    run = killed()
    run.ranks[1].pop()
    assert verdict(run).lines[0] == "DIFFERENT: rank 1 ends after 19 steps with kills, and 20 without."


def test_a_run_that_fails_after_the_kill_is_reported_as_failed() -> None:
    assert judge(calm(), killed(), KILLS, ["why"], EXACT) == Verdict(["FAILED after the kill:", "why"])


def test_noise_is_tolerated_but_a_different_learning_rate_is_not() -> None:
    tolerance, run = tolerance_of(calm(), calm(noise=0.01)), killed(noise=0.03)
    assert verdict(run, tolerance).lines[0].startswith("EQUAL within the tolerance")
    assert not verdict(killed(noise=0.2), tolerance).is_equal
    at(run, 0, 1, 11).before["lr"] = plain(0.10001)
    assert verdict(run, tolerance).lines[0] == "DIFFERENT: the weights stay equal, but not these: lr."


def test_other_weights_from_equal_gradients_point_to_the_optimizer() -> None:
    def with_gradients(trace: Trace) -> Trace:
        steps = {
            rank: [replace(each, gradients=str(each.number), optimizer="Mixed") for each in recorded]
            for rank, recorded in trace.ranks.items()
        }
        return replace(trace, ranks=steps)

    run = with_gradients(killed())
    at(run, 0, 1, 10).after["weight"] = tensor(0.0)
    assert verdict(run, reference=with_gradients(calm())).lines[-1].startswith("The gradients were equal, so Mixed has")


def test_a_number_near_zero_gets_the_noise_that_it_has_in_other_steps() -> None:
    first, second, run = calm(), calm(noise=1e-4), killed()
    for trace, noise, near_zero in ((first, 0.0, 1e-9), (second, 1e-6, 1.001e-9), (run, -1e-6, -1e-6)):
        for recorded in trace.ranks[0]:
            recorded.before["average"] = tensor(near_zero if recorded.number == 12 else 1.0 + noise, "optimizer state")
    tolerance = tolerance_of(first, second)
    assert (verdict(run, tolerance, first).is_equal, tolerance.unchecked) == (True, [])


def test_a_tolerance_that_would_hide_a_step_is_inconclusive() -> None:
    found = verdict(killed(), tolerance_of(calm(), calm(noise=0.5)))
    assert (found.is_equal, found.lines[0][:9]) == (False, "NOT SHOWN")


def test_a_value_that_measures_time_is_excluded_and_named() -> None:
    first, second, run = calm(), calm(), killed()
    for trace, seconds in ((first, 1.0), (second, 1.01), (run, 9.0)):
        trace.ranks[0][-1].before["seconds"] = plain(seconds, "tracked object")
    tolerance = tolerance_of(first, second)
    assert tolerance == Tolerance(unchecked=["seconds"])
    found = verdict(run, tolerance, first)
    assert (found.lines[0][:16], found.lines[-1][-9:]) == ("EQUAL bit by bit", " seconds.")


@pytest.mark.parametrize(("changes_in", "differs"), [(range(STEPS + 1), True), ([4, 9], False)])
def test_a_second_model_is_compared_only_in_steps_that_change_it(changes_in: range | list[int], differs: bool) -> None:
    reference, run = calm(), killed()
    for recorded in [*reference.ranks[0], *run.ranks[0]]:
        value = 0 if recorded.kills else sum(number <= recorded.number for number in changes_in)
        recorded.after["copy"] = tensor(value, "other model")
    assert bool(differences(reference, run, EXACT)) == differs


def test_files_of_both_runs_are_compared_and_others_are_named() -> None:
    def with_files(trace: Trace, **steps: int) -> Trace:
        return replace(trace, stop=Stop("end", files={name: {"step": plain(n, "file")} for name, n in steps.items()}))

    reference = with_files(calm(), best=6)
    assert verdict(with_files(killed(), best=17), reference=reference).lines[:2] == [
        "DIFFERENT: the weights stay equal, but not these: file best (step).",
        "First to differ: file best (step) is 17 with kills, and 6 without.",
    ]
    found = verdict(with_files(killed(), best=6, extra=1), reference=reference)
    assert (found.is_equal, found.lines[-1]) == (True, "Not compared, because only one run has written them: extra.")


def test_a_value_that_only_one_run_has_is_within_no_tolerance() -> None:
    assert Pair("weight", tensor(1.0), None).gap == math.inf
    assert Pair("weight", tensor(1.0), tensor(3.0)).gap == 2.0


def test_steps_beyond_the_end_of_the_reference_are_not_compared() -> None:
    short = Trace({0: [step(0), step(1)]}, [], Stop("end"))
    assert {pair.step.number for pair in pairs(short, calm())} == {0, 1}


@pytest.mark.parametrize(
    ("outcome", "failure", "result"),
    [
        ("close", [], "EQUAL"),
        ("incomplete", [], "NOT SHOWN"),
        ("differs", [], "DIFFERENT after 1 of 3 kills."),
        ("close", ["why"], "FAILED in the run that checks"),
    ],
)
def test_a_noisy_script_gets_the_verdict_of_each_resume(outcome: str, failure: list[str], result: str) -> None:
    verdicts = {1: ResumeVerdict(8, "close", "first"), 3: ResumeVerdict(13, outcome, "third")}
    found = with_checks(verdict(killed()), replace(killed(), verdicts=verdicts), failure)
    assert found.lines[1:4] == [
        "  rank 0 killed in step 11: first",
        "  rank 1 killed in step 13: not checked",
        "  all ranks killed in step 16: third",
    ]
    assert found.lines[4].startswith(result)
    assert found.is_equal == (result == "EQUAL")
