"""The rules that turn two passes over the same steps into a verdict."""

import math
import random

import msgspec
import pytest
from msgspec.structs import replace

from seamark._engine.resume_check.batch_window import BatchWindow
from seamark._engine.resume_check.comparison import Finding, compare, verdict_of, with_known_loss
from seamark._storage.traces import MOST_COMPARED, DamagedTrace, RankTrace, StepRecord, worth_keeping

RESUMED = 100
DIGESTS = {"data": 1, "optimizer": 2, "step counts on a GPU": 0, "RNG state of torch": 3}


def first_pass(**fields):
    """Losses that change by 0.1 in each step."""
    fields = {"rates": (0.01,), "digests": DIGESTS, "precision": 1e-7} | fields
    return {step: StepRecord(step, losses=(2.0 + step % 2 / 10,), **fields) for step in range(90, 116)}


def with_errors(first, errors):
    return {step: replace(each, losses=(each.losses[0] + errors.get(step, 0),)) for step, each in first.items()}


def with_gradients(records, *, step=RESUMED, optimizer=0, digest=7, norm=1.0):
    digests = records[step].digests | {f"gradients of optimizer {optimizer}": digest}
    return records | {step: replace(records[step], digests=digests, gradient_norm=norm)}


def verdict(first, again, **fields):
    return verdict_of({0: compare(first, again, RESUMED)._replace(**fields)}, 1, RESUMED, "memory")


def test_equal_passes_are_identical():
    found = verdict(first_pass(), first_pass())
    assert (found.outcome, found.text) == ("identical", "checked 16 repeated steps: identical")
    assert found.before == found.again
    assert [point.step for point in found.again] == list(range(100, 116))


@pytest.mark.parametrize(
    ("errors", "on_gpu", "differs_at"),
    [
        ({107: 0.02}, True, 107),
        ({101: 0.001}, False, 101),
        ({101: 0.001}, True, -1),
        # The run is no longer deterministic after a tolerated difference.
        ({101: 1e-6, 103: 0.5}, False, -1),
        ({101: math.nan}, False, 101),
        ({101: math.inf}, False, 101),
    ],
)
def test_after_equal_gradients_the_first_other_loss_is_judged(errors, on_gpu, differs_at):
    first = with_gradients(first_pass(on_gpu=on_gpu))
    found = verdict(first, with_errors(first, errors))
    assert (found.differs_at, found.outcome) == (differs_at, "close" if differs_at < 0 else "differs")


@pytest.mark.parametrize("errors", [{}, {101: 0.5}, {107: 0.5}, {101: math.nan}])
def test_after_other_gradients_no_loss_proves_a_difference(errors):
    first = with_gradients(first_pass())
    assert verdict(first, with_errors(with_gradients(first, digest=8), errors)).outcome == "close"


def test_the_noise_of_a_second_optimizer_counts_too():
    first = with_gradients(with_gradients(first_pass()), step=104, optimizer=1)
    again = with_gradients(first, step=104, optimizer=1, digest=8)
    assert verdict(first, with_errors(again, {105: 0.5})).outcome == "close"


def test_the_noise_of_another_rank_counts_too():
    first = with_gradients(first_pass())
    agains = with_gradients(first, digest=8), with_errors(first, {101: 0.5})
    findings = {rank: compare(first, again, RESUMED) for rank, again in enumerate(agains)}
    assert verdict_of(findings, 2, RESUMED, "memory").outcome == "close"


@pytest.mark.parametrize(("step", "outcome"), [(101, "close"), (107, "differs")])
def test_without_gradients_some_equal_losses_show_a_deterministic_run(step, outcome):
    first = first_pass()
    assert verdict(first, with_errors(first, {step: 0.5})).outcome == outcome


def test_noise_may_have_grown_in_steps_without_a_record():
    first = {step: each for step, each in first_pass().items() if step not in range(105, 115)}
    assert verdict(first, with_errors(first, {115: 0.5})).outcome == "close"


@pytest.mark.parametrize(("error", "outcome"), [(0.004, "close"), (0.006, "differs")])
@pytest.mark.parametrize("step", [RESUMED, RESUMED + 1])
def test_a_loss_before_the_first_update_has_only_the_noise_of_a_forward_pass(step, error, outcome):
    first = first_pass()
    first[RESUMED] = replace(first[RESUMED], update_at=None)
    assert verdict(first, with_errors(first, {step: error})).outcome == outcome


@pytest.mark.parametrize(
    ("errors", "on_gpu", "differs_at"),
    [
        ({100: 0.004, 102: 0.1}, False, 100),
        ({100: 0.004, 102: 0.1}, True, -1),
        ({100: 0.004, 102: 0.02, 110: 0.5}, False, -1),
        ({100: 0.001, 102: 0.1}, False, -1),
    ],
)
def test_on_a_cpu_a_smaller_difference_of_the_first_loss_counts_if_it_is_confirmed(errors, on_gpu, differs_at):
    first = first_pass(on_gpu=on_gpu)
    assert verdict(first, with_errors(first, errors)).differs_at == differs_at


@pytest.mark.parametrize(("on_gpu", "outcome"), [(False, "differs"), (True, "close")])
def test_the_only_repeated_loss_has_a_smaller_tolerance_on_a_cpu(on_gpu, outcome):
    first = {step: each for step, each in first_pass(on_gpu=on_gpu).items() if step <= RESUMED}
    assert verdict(first, with_errors(first, {RESUMED: 0.004})).outcome == outcome


@pytest.mark.parametrize(("norm", "outcome"), [(1.05, "close"), (2.0, "differs"), (math.inf, "close")])
def test_noise_keeps_the_size_of_the_first_gradients(norm, outcome):
    first = with_gradients(first_pass())
    assert verdict(first, with_gradients(first, digest=8, norm=norm)).outcome == outcome


@pytest.mark.parametrize("name", ["weights", "optimizer state"])
@pytest.mark.parametrize(("step", "outcome"), [(RESUMED, "differs"), (RESUMED + 1, "identical")])
def test_the_state_is_compared_only_before_the_first_update(name, step, outcome):
    first = first_pass(digests=DIGESTS | {name: 4})
    found = verdict(first, first | {step: replace(first[step], digests=DIGESTS | {name: 5})})
    assert found.outcome == outcome
    assert "The script may" not in found.text


def test_noise_is_reported_with_its_size():
    found = verdict(first := first_pass(), with_errors(first, {101: 4.2e-5}))
    assert found.text == "checked 16 repeated steps: same batches and RNG state, losses within 0.002 %"


def test_the_number_of_a_step_is_not_called_a_batch():
    first = first_pass(digests={"batch": 1})
    assert "same learning rates and RNG state" in verdict(first, with_errors(first, {101: 4.2e-5})).text


def batches_of(*digests, is_whole=True, first_number=1):
    window = BatchWindow(RESUMED, is_whole=is_whole)
    for number, digest in enumerate(digests, first_number):
        window.add("Images 100 4 0", number, digest)
    return window.digests


@pytest.mark.parametrize(
    ("before", "now", "differs"),
    [
        (batches_of(1, 2, 3, 4, 5), batches_of(1, 2, 3, 4, 5), False),
        (batches_of(1, 2, 3, 4, 5), batches_of(1, 2, 3, 4, 9), True),
        (batches_of(1, 2, 3), batches_of(1, 2, 3, 4, 5), False),
        (batches_of(1, 9, 3), batches_of(1, 2, 3, 4, 5), True),
        (batches_of(7, first_number=7), batches_of(1), True),
        (batches_of(1, 2, is_whole=False), batches_of(1, 9), True),
        (batches_of(8, is_whole=False, first_number=8), batches_of(7, 8, first_number=7), False),
        ({}, batches_of(1, 2), False),
    ],
)
def test_the_batches_that_both_passes_have_recorded_are_compared(before, now, differs):
    text = verdict(first_pass(batches=before), first_pass(batches=now)).text
    assert ("from step 100 on: other batches from the loader of Images. " in text) == differs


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
        ({"digests": DIGESTS | {"data": 9}}, "another batch"),
        ({"digests": DIGESTS | {"optimizer": 9}}, "another optimizer state"),
        ({"digests": DIGESTS | {"step counts on a GPU": 9}}, "another optimizer state"),
        ({"digests": DIGESTS | {"RNG state of torch": 9}}, "another RNG state of torch"),
    ],
)
def test_what_noise_cannot_change_is_still_compared_after_noise(change, text):
    again = with_errors(first := first_pass(), dict.fromkeys(range(101, 116), 1e-6))
    again[110] = replace(again[110], **change)
    assert verdict(first, again).text.startswith(f"the resumed run differs from step 110 on: {text}. ")


def test_another_batch_with_the_same_loss_differs_only_in_what_the_model_does_not_see():
    assert verdict(first_pass(), first_pass(digests=DIGESTS | {"data": 9})).outcome == "identical"


def test_steps_without_a_loss_claim_no_more_than_was_compared():
    first = {step: replace(each, losses=(), digests={}) for step, each in first_pass().items()}
    assert "same learning rates and RNG state, but they have no loss" in verdict(first, first).text


def test_guesses_are_named_unless_the_repeated_steps_agree():
    first, suspects = first_pass(), {"lost": ("sampler.cursor",), "possible": ("cache",)}
    assert verdict(first, first, possible=("cache",)).text == "checked 16 repeated steps: identical"
    assert verdict(first, {}, **suspects).text.endswith("Snapshots may not cover: cache")
    close = verdict(first, with_errors(first, {107: 1e-6}), possible=("cache",))
    assert (close.outcome, close.text.endswith(" %. Snapshots may not cover: cache")) == ("close", True)
    assert verdict(first, with_errors(first, {107: 0.312}), **suspects).text == (
        "the resumed run differs from step 107 on: loss 2.412, before 2.1. Not restored: sampler.cursor. "
        "Snapshots may not cover: cache"
    )


@pytest.mark.parametrize("errors", [{}, {101: 1e-6}])
def test_a_resume_without_a_variable_is_neither_identical_nor_close(errors):
    found = verdict(first := first_pass(), with_errors(first, errors), lost=("best",))
    assert found.outcome == "incomplete"
    assert found.text == "checked 16 repeated steps: no difference yet, but the state is incomplete. Not restored: best"


@pytest.mark.parametrize("again", [{}, first_pass(on_gpu=True)])
def test_a_known_loss_differs_and_blames_nothing_else(again):
    finding = with_known_loss(compare(first_pass(), again, RESUMED), RESUMED)._replace(lost=("the position",))
    assert verdict_of({0: finding}, 1, RESUMED, "memory").text == (
        "the resumed run differs from step 100 on: Seamark has lost a part of its state. Not restored: the position"
    )


def test_another_model_of_gpu_is_named_as_the_cause():
    found = verdict(first := first_pass(), with_errors(first, {RESUMED: 1}), gpus=("A100", "H100"))
    assert found.text.endswith("The GPU has changed from A100 to H100, and random numbers depend on its model")


def test_a_record_of_release_0_6_0_is_read():
    record = msgspec.convert([100, [0.01], {"batch": 1}, [2.0], 1e-7, False], StepRecord)
    assert verdict({RESUMED: record}, first_pass()).outcome == "identical"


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
