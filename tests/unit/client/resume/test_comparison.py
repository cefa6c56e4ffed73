"""The rules that turn two passes over the same steps into a verdict."""

import math
import random

import pytest
from msgspec.structs import replace

from seamark._engine.resume_check.comparison import Finding, compare, verdict_of
from seamark._storage.traces import MOST_COMPARED, DamagedTrace, RankTrace, StepRecord, worth_keeping

RESUMED = 100
DIGESTS = {"batch": 1, "optimizer": 2, "RNG state of torch": 3}


def first_pass(**fields):
    """Losses that change by 0.1 in each step."""
    fields = {"rates": (0.01,), "digests": DIGESTS, "precision": 1e-7} | fields
    return {step: StepRecord(step, losses=(2.0 + step % 2 / 10,), **fields) for step in range(90, 116)}


def with_errors(first, errors):
    return {step: replace(each, losses=(each.losses[0] + errors.get(step, 0),)) for step, each in first.items()}


def verdict(first, again, **fields):
    return verdict_of({0: compare(first, again, RESUMED)._replace(**fields)}, 1, RESUMED, "memory")


def test_equal_passes_are_identical():
    found = verdict(first_pass(), first_pass())
    assert (found.outcome, found.text) == ("identical", "checked 16 repeated steps: identical")
    assert found.before == found.again
    assert [point.step for point in found.again] == list(range(100, 116))


@pytest.mark.parametrize(
    ("errors", "differs_at"),
    [
        ({107: 0.02}, 107),
        ({101: 1e-6, 102: 1e-5, 115: 1e-3}, -1),
        # Sampling can turn noise into a jump.
        ({101: 1e-6, 103: 0.5}, -1),
        # A lost momentum starts smaller than a jump, but larger than noise.
        ({101: 0.001, 102: 0.003, 103: 0.01}, 101),
        ({101: 0.001, 115: 0.5}, -1),
        ({101: math.nan}, 101),
        ({101: math.inf}, 101),
    ],
)
def test_only_the_first_difference_of_the_losses_is_judged(errors, differs_at):
    found = verdict(first := first_pass(), with_errors(first, errors))
    assert (found.differs_at, found.outcome) == (differs_at, "close" if differs_at < 0 else "differs")


def test_noise_is_reported_with_its_size():
    found = verdict(first := first_pass(), with_errors(first, {101: 4.2e-5}))
    assert found.text == "checked 16 repeated steps: same batches and RNG state, losses within 0.002 %"


@pytest.mark.parametrize(("on_gpu", "outcome"), [(False, "differs"), (True, "close")])
def test_the_first_loss_on_a_cpu_has_a_smaller_tolerance(on_gpu, outcome):
    first = first_pass(on_gpu=on_gpu)
    assert verdict(first, with_errors(first, {RESUMED: 0.004})).outcome == outcome


def test_the_last_bit_of_a_bfloat16_loss_is_no_jump():
    first = first_pass(precision=2**-7)
    assert verdict(first, with_errors(first, {103: 2**-6})).outcome == "close"


def test_a_loss_that_consists_of_rounding_errors_raises_no_alarm_on_a_gpu():
    numbers = random.Random(0)
    first, again = (
        {step: replace(each, losses=(numbers.gauss(0, 1e-8),)) for step, each in first_pass(on_gpu=True).items()}
        for _ in range(2)
    )
    assert verdict(first, again).outcome == "close"


def test_equal_nan_is_no_difference():
    first = with_errors(first_pass(), {103: math.nan})
    found = verdict(first, first)
    assert (found.outcome, len(found.again)) == ("identical", 15)


@pytest.mark.parametrize(
    ("change", "text"),
    [
        ({"rates": (0.011,)}, "learning rate 0.011, before 0.01"),
        ({"digests": DIGESTS | {"batch": 9}}, "another batch"),
        ({"digests": DIGESTS | {"optimizer": 9}}, "another optimizer state"),
        ({"digests": DIGESTS | {"RNG state of torch": 9}}, "another RNG state of torch"),
    ],
)
def test_what_noise_cannot_change_is_still_compared_after_noise(change, text):
    again = with_errors(first := first_pass(), dict.fromkeys(range(101, 116), 1e-6))
    again[110] = replace(again[110], **change)
    assert verdict(first, again).text.startswith(f"the resumed run differs from step 110 on: {text}. ")


def test_another_batch_with_the_same_loss_differs_only_in_what_the_model_does_not_see():
    assert verdict(first_pass(), first_pass(digests=DIGESTS | {"batch": 9})).outcome == "identical"


def test_steps_without_a_loss_claim_no_more_than_was_compared():
    first = {step: replace(each, losses=(), digests={}) for step, each in first_pass().items()}
    assert "same learning rates and RNG state, but they have no loss" in verdict(first, first).text


def test_guesses_are_named_unless_the_repeated_steps_agree():
    first, suspects = first_pass(), {"lost": ("sampler.cursor",), "possible": ("cache",)}
    assert verdict(first, first, **suspects).text.endswith("identical. Not restored: sampler.cursor")
    assert verdict(first, {}, **suspects).text.endswith("Snapshots may not cover: cache")
    close = verdict(first, with_errors(first, {107: 1e-6}), possible=("cache",))
    assert (close.outcome, close.text.endswith(" %. Snapshots may not cover: cache")) == ("close", True)
    assert verdict(first, with_errors(first, {107: 0.312}), **suspects).text == (
        "the resumed run differs from step 107 on: loss 2.412, before 2.1. Not restored: sampler.cursor. "
        "Snapshots may not cover: cache"
    )


def test_the_rank_that_differs_first_is_named():
    first = first_pass(on_gpu=True)
    findings = {rank: compare(first, with_errors(first, {step: 1}), RESUMED) for rank, step in enumerate((105, 104))}
    found = verdict_of(findings, 2, RESUMED, "disk")
    assert (found.rank, found.differs_at) == (1, 104)
    assert "on rank 1: loss 3, before 2." in found.text
    assert "Nondeterministic GPU kernels" in found.text


def test_ranks_without_a_trace_are_counted():
    findings = {0: Finding(why_not="its trace is lost"), 1: compare(first_pass(), first_pass(), RESUMED)}
    assert verdict_of(findings, 2, RESUMED, "disk").text == "checked 16 repeated steps on 1 of 2 ranks: identical"
    assert verdict_of({0: findings[0]}, 2, RESUMED, "disk").text == "not checked, because its trace is lost"


def test_any_damage_to_a_stored_trace_is_found():
    data = (trace := RankTrace("run", 2, list(first_pass().values())[:3], ("cache",), (90,))).encode()
    assert RankTrace.decode(data) == trace
    for at in range(len(data)):
        for damaged in (data[:at], data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :]):
            with pytest.raises(DamagedTrace):
                RankTrace.decode(damaged)


def test_a_trace_keeps_a_bounded_number_of_records_after_each_possible_resume():
    kept = worth_keeping({step: StepRecord(step) for step in range(1000)}, {100, 500})
    assert list(kept) == [start + offset for start in (100, 500, 968) for offset in range(MOST_COMPARED)]


def test_a_single_step_claims_nothing_about_its_update():
    first = first_pass()
    assert verdict(first, {RESUMED: first[RESUMED]}).text == "checked 1 repeated step: identical, up to its update"
