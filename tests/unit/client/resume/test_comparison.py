"""The rules that turn two passes over the same steps into a verdict."""

import ctypes
import math
import random
import zlib

import msgspec
import pytest
from msgspec.structs import replace

from seamark._engine.resume_check.batch_window import BatchWindow
from seamark._engine.resume_check.chances import Circumstances
from seamark._engine.resume_check.comparison import Finding, compare, shown_determinism, verdict_of, with_known_loss
from seamark._engine.resume_check.doubts import doubt_of
from seamark._storage.traces import MACHINE, MOST_COMPARED, DamagedTrace, RankTrace, StepRecord, worth_keeping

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


def changed(records, step, *, digests=None, **fields):
    """Changes the record of one step."""
    return records | {step: replace(records[step], digests=records[step].digests | (digests or {}), **fields)}


def noisy(records):
    """Returns two passes whose first gradients differ."""
    return with_gradients(records), with_gradients(records, digest=8)


def verdict(first, again, known=None, **fields):
    finding = compare(first, again, RESUMED, known or Circumstances())
    return verdict_of({0: finding._replace(**fields)}, 1, RESUMED, "memory")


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


@pytest.mark.parametrize(
    ("step", "other_at", "outcome"), [(100, 0, "equivalent"), (105, 0, "equivalent"), (105, 103, "differs")]
)
def test_a_first_pass_is_no_evidence_from_a_loss_on_that_is_not_finite(step, other_at, outcome):
    good = with_gradients(first_pass())
    first = with_errors(good, dict.fromkeys(range(step, 116), math.nan))
    assert verdict(first, with_errors(good, {other_at: 0.5})).outcome == outcome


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


@pytest.mark.parametrize(("error", "outcome"), [(0.04, "close"), (0.06, "differs")])
def test_the_tolerance_of_the_only_repeated_loss_grows_with_its_usual_change(error, outcome):
    first = with_errors(first_pass(), dict.fromkeys(range(91, 116, 2), 0.9))
    again = with_errors({RESUMED: first[RESUMED]}, {RESUMED: error})
    assert verdict(first, again).outcome == outcome


def test_what_noise_makes_of_a_small_first_difference_proves_nothing():
    first = first_pass()
    assert verdict(first, with_errors(first, {100: 0.004, 102: 0.5})).outcome == "close"


@pytest.mark.parametrize(
    ("was_deterministic", "on_gpu", "outcome"),
    [(True, False, "differs"), (False, False, "close"), (True, True, "close")],
)
@pytest.mark.parametrize("what", ["loss", "gradients"])
def test_after_an_identical_resume_a_single_step_is_judged_strictly(what, was_deterministic, on_gpu, outcome):
    first = with_gradients(first_pass(on_gpu=on_gpu))
    again = with_errors(first, {RESUMED: 0.003}) if what == "loss" else with_gradients(first, digest=8, norm=1.01)
    known = Circumstances(was_deterministic=was_deterministic)
    assert verdict(first, {RESUMED: again[RESUMED]}, known).outcome == outcome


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


def batches_of(*digests, is_whole=True, first_number=1, loader="Images 100 4 0"):
    window = BatchWindow(RESUMED, is_whole=is_whole)
    for number, digest in enumerate(digests, first_number):
        window.add(loader, number, digest)
    return window.digests


def with_batch(records, step, *, contents=1, indices=1, number=5):
    window = BatchWindow(step, is_whole=True)
    window.add("Images 100 4 0", number, contents, indices)
    return changed(records, step, batches=window.digests, indices=window.indices)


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
    text = verdict(with_gradients(first_pass(batches=before)), with_gradients(first_pass(batches=now))).text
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


RATE = {"rates": (0.011,)}, "learning rate 0.011, before 0.01"
COUNT = {"digests": {"optimizer": 9}}, "another optimizer state"
COUNT_ON_GPU = {"digests": {"step counts on a GPU": 9}}, "another optimizer state"
ITEM = {"digests": {"data": 9}}, "another batch"
DRAW = {"digests": {"RNG state of torch": 9}}, "another RNG state of torch"


@pytest.mark.parametrize(("change", "text"), [RATE, COUNT, COUNT_ON_GPU, ITEM, DRAW])
@pytest.mark.parametrize("step", [RESUMED, 110])
def test_any_difference_counts_in_a_deterministic_run(change, text, step):
    found = verdict(first := first_pass(), changed(first, step, **change))
    assert found.text.startswith(f"the resumed run differs from step {step} on: {text}. ")


@pytest.mark.parametrize(
    ("difference", "outcomes"),
    [
        (RATE, ["differs", "differs", "close"]),
        (COUNT, ["differs", "differs", "close"]),
        (ITEM, ["differs", "equivalent", "equivalent"]),
        (DRAW, ["differs", "equivalent", "equivalent"]),
    ],
)
def test_in_a_noisy_run_a_difference_counts_only_until_noise_can_reach_it(difference, outcomes):
    (first, again), (change, text) = noisy(first_pass()), difference
    found = [verdict(first, changed(again, step, **change)) for step in (RESUMED, RESUMED + 1, RESUMED + 2)]
    assert [each.outcome for each in found] == outcomes
    assert all(text in each.text for each in found)


@pytest.mark.parametrize(
    ("number", "indices", "change", "outcome"),
    [
        (5, 1, {"indices": 2, "contents": 2}, "differs"),
        (5, 1, {"indices": 2}, "differs"),
        (5, 1, {"contents": 2}, "differs"),
        # The script may have chosen or labelled the samples of a new pass with its weights.
        (1, 1, {"indices": 2, "contents": 2}, "close"),
        (1, 1, {"contents": 2}, "equivalent"),
        # A stream may read the model at any batch.
        (5, None, {"contents": 2}, "equivalent"),
    ],
)
def test_noise_does_not_reach_the_batches_of_a_running_pass(number, indices, change, outcome):
    first, again = noisy(with_batch(first_pass(), 110, number=number, indices=indices))
    again = with_batch(again, 110, **{"number": number, "indices": indices} | change)
    assert verdict(first, again).outcome == outcome


def test_indices_are_compared_only_up_to_a_batch_without_them():
    windows = [BatchWindow(RESUMED, is_whole=True) for _ in range(2)]
    for window, known in zip(windows, ([1, 2, 3], [1, None, 3]), strict=True):
        for number, indices in enumerate(known, 5):
            window.add("Images 100 4 0", number, 7, indices)
    first, again = (first_pass(batches=each.digests, indices=each.indices) for each in windows)
    assert verdict(first, again).outcome == "identical"


@pytest.mark.parametrize(("name", "outcome"), [("batch", "identical"), ("data", "differs")])
def test_only_an_item_without_arrays_may_carry_what_the_model_does_not_see(name, outcome):
    assert verdict(first_pass(digests={name: 1}), first_pass(digests={name: 9})).outcome == outcome


@pytest.mark.parametrize(("errors", "outcome"), [({}, "equivalent"), ({108: 0.5}, "differs")])
def test_the_state_of_random_counts_only_by_its_effects(errors, outcome):
    first = first_pass(digests=DIGESTS | {"RNG state of random": 4})
    again = changed(with_errors(first, errors), 105, digests={"RNG state of random": 5})
    assert verdict(first, again).outcome == outcome


def drawing_on_gpu(**digests):
    first = first_pass(on_gpu=True, digests=DIGESTS | digests)
    return {step: changed(first, step, digests={"RNG state of cuda": step})[step] for step in first}


CHANCES = {
    "the simulator in env": Circumstances(simulators=("env",)),
    "unseeded data from the loader": Circumstances(unseeded=("the loader",)),
    "cuDNN's dropout in model.lstm": Circumstances(cudnn_dropouts=("model.lstm",)),
    "sampling from the model": Circumstances(has_generator=True),
}


@pytest.mark.parametrize(("cause", "known"), CHANCES.items())
def test_a_known_chance_makes_a_run_equivalent(cause, known):
    first = drawing_on_gpu()
    again = changed(with_errors(first, {RESUMED: 1}), RESUMED + 1, **DRAW[0])
    found = verdict(first, again, known)
    assert (found.outcome, found.differs_at, found.is_warning) == ("equivalent", -1, False)
    assert found.text.endswith(f"because {cause} can explain the first difference, in step 100 (loss 3, before 2)")
    assert verdict(first, again).outcome == "differs"
    assert verdict(first, first, known).outcome == "identical"


@pytest.mark.parametrize("known", CHANCES.values())
@pytest.mark.parametrize("name", ["weights", "optimizer state", "optimizer", "rate", "indices", "known loss"])
def test_no_chance_explains_another_state(known, name):
    first = with_batch(drawing_on_gpu(weights=1, **{"optimizer state": 1}), RESUMED)
    others = {"rate": changed(first, RESUMED, **RATE[0]), "indices": with_batch(first, RESUMED, indices=2)}
    finding = compare(first, others.get(name) or changed(first, RESUMED, digests={name: 9}), RESUMED, known)
    finding = with_known_loss(finding, RESUMED) if name == "known loss" else finding
    may_shuffle_anew = name == "indices" and known.unseeded
    assert verdict_of({0: finding}, 1, RESUMED, "memory").outcome == ("close" if may_shuffle_anew else "differs")


@pytest.mark.parametrize(
    ("lost", "outcome"), [("env.world", "equivalent"), ("env[0]", "equivalent"), ("environment", "incomplete")]
)
def test_an_equivalent_run_lacks_no_variable_but_its_simulator(lost, outcome):
    again = with_errors(first := first_pass(), {RESUMED: 1})
    assert verdict(first, again, CHANCES["the simulator in env"], lost=(lost,)).outcome == outcome


def test_a_model_that_can_generate_but_draws_nothing_explains_nothing():
    first = first_pass(on_gpu=True, digests=DIGESTS | {"RNG state of cuda": 1})
    again = with_errors(first, {RESUMED: 1})
    assert verdict(first, again, Circumstances(has_generator=True)).outcome == "differs"
    assert verdict(first, again, Circumstances(has_engine=True)).outcome == "equivalent"


def test_the_simulator_of_one_rank_explains_the_losses_of_all():
    again = with_errors(first := first_pass(), {RESUMED: 1})
    findings = {0: compare(first, again, RESUMED), 1: compare(first, again, RESUMED, CHANCES["the simulator in env"])}
    assert verdict_of(findings, 2, RESUMED, "memory").outcome == "equivalent"


@pytest.mark.parametrize(
    ("errors", "change", "outcome"),
    [
        ({100: 0.02, 101: 0.5}, {}, "close"),
        ({101: 0.5}, {}, "close"),
        ({100: 0.02}, ITEM[0], "equivalent"),
        ({100: 0.5}, {}, "differs"),
        ({}, DRAW[0], "differs"),
    ],
)
def test_another_machine_rounds_otherwise(errors, change, outcome):
    first, again = (with_gradients(first_pass(digests=DIGESTS | {"machine": each})) for each in (1, 2))
    assert verdict(first, changed(with_errors(again, errors), RESUMED, **change)).outcome == outcome


def test_another_model_of_gpu_draws_other_numbers():
    first, again = (drawing_on_gpu(machine=each, **{"model of the GPU": each}) for each in (1, 2))
    assert "because the RNG of another model of GPU" in verdict(first, with_errors(again, {RESUMED: 1})).text


def with_event(records, step, kind):
    """Returns records in which a timed event comes in this step."""
    if kind == "evaluation":
        return changed(records, step, batches=batches_of(1, 2, loader="HeldOut 10 5 0"))
    return {each: replace(record, timers=(float(each), float(each > step))) for each, record in records.items()}


@pytest.mark.parametrize("kind", ["evaluation", "timer"])
@pytest.mark.parametrize(
    ("steps", "draws_at", "outcome"),
    [
        ((104, 106), 105, "equivalent"),
        ((106, 104), 105, "equivalent"),
        ((104, 104), 105, "differs"),
        ((108, 110), 105, "differs"),
        ((104, 106), None, "differs"),
    ],
)
def test_what_is_due_at_a_time_may_draw_random_numbers_in_another_step(kind, steps, draws_at, outcome):
    first, again = (with_event(first_pass(), step, kind) for step in steps)
    again = with_errors(changed(again, draws_at, **DRAW[0]) if draws_at else again, {105: 0.5})
    assert verdict(first, again).outcome == outcome


@pytest.mark.parametrize("step", [RESUMED, 115])
def test_a_loader_that_only_the_second_pass_reads_at_either_end_is_not_timed(step):
    again = changed(with_event(first := first_pass(), step, "evaluation"), step, **DRAW[0])
    assert verdict(first, again).outcome == "differs"


def by_clock(seed):
    numbers = random.Random(seed)
    return lambda step: 1 - (step + numbers.random() / 2) / 1000


@pytest.mark.parametrize(
    ("before", "now", "outcome"),
    [
        (by_clock(0), by_clock(1), "close"),
        (lambda step: 1 - step / 1000, lambda step: 1 - step / 1001, "differs"),
        (lambda step: math.cos(step / 100), lambda step: math.cos(step / 101), "differs"),
        (lambda step: 0.9 ** (step // 3), lambda step: 0.9 ** (step // 3 - 33), "differs"),
        (lambda step: ctypes.c_float(1 - step / 77_777).value, lambda _: 1.0, "differs"),
        (lambda step: 1 + step % 4, lambda step: 1 + (step + 1) % 4, "differs"),
    ],
)
def test_a_learning_rate_may_follow_the_clock(before, now, outcome):
    first, again = (
        {step: replace(each, rates=(rate(step),)) for step, each in with_gradients(first_pass()).items()}
        for rate in (before, now)
    )
    assert verdict(first, with_errors(again, {101: 0.01})).outcome == outcome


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


@pytest.mark.parametrize(
    ("errors", "text"),
    [({}, "no difference so far"), ({100: 0.002}, "same batches and RNG state, losses within 0.095 %")],
)
def test_a_resume_without_a_variable_is_neither_identical_nor_close(errors, text):
    found = verdict(first := first_pass(), with_errors(first, errors), lost=("best",))
    assert found.outcome == "incomplete"
    assert found.text == f"checked 16 repeated steps: {text}. Not restored: best"


@pytest.mark.parametrize("again", [{}, first_pass(on_gpu=True)])
def test_a_known_loss_differs_and_blames_nothing_else(again):
    finding = with_known_loss(compare(first_pass(), again, RESUMED), RESUMED)._replace(lost=("the position",))
    assert verdict_of({0: finding}, 1, RESUMED, "memory").text == (
        "the resumed run differs from step 100 on: Seamark has lost a part of its state. Not restored: the position"
    )


@pytest.mark.parametrize(
    ("errors", "end"), [({107: 0.312}, "before 2.1. Changed since the state was saved: a.yaml"), ({}, ": identical")]
)
def test_a_known_edit_replaces_the_guess_at_a_cause(errors, end):
    finding = compare(first_pass(), with_errors(first_pass(), errors), RESUMED)
    assert verdict_of({0: finding}, 1, RESUMED, "disk", ["a.yaml"]).text.endswith(end)


def test_a_trace_without_indices_is_read():
    record = [RESUMED, [0.01], DIGESTS, [2.0], 1e-7, False, None, 0.0, batches_of(1, first_number=5)]
    body = msgspec.msgpack.encode({"run": "run", "ranks": 1, "records": [record], "gpu": "A100"})
    (old,) = RankTrace.decode(b"seamark trace 1\n" + zlib.crc32(body).to_bytes(4, "little") + body).records
    agains = (with_batch(first_pass(update_at=None), RESUMED, contents=each) for each in (1, 2))
    outcomes = [verdict({RESUMED: old}, again).outcome for again in agains]
    assert outcomes == ["identical", "differs"]


def test_a_record_of_release_0_6_0_is_read():
    record = msgspec.convert([100, [0.01], {"batch": 1}, [2.0], 1e-7, False], StepRecord)
    assert verdict({RESUMED: record}, first_pass()).outcome == "identical"


def test_the_rank_that_differs_first_is_named():
    first = first_pass(on_gpu=True)
    findings = {rank: compare(first, with_errors(first, {step: 1}), RESUMED) for rank, step in enumerate((105, 104))}
    found = verdict_of(findings, 2, RESUMED, "disk")
    assert (found.rank, found.differs_at) == (1, 104)
    assert "on rank 1: loss 3, before 2." in found.text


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


def one_whole_step(*, start=1, end=2, gradients=7):
    records = with_gradients({RESUMED: first_pass()[RESUMED]}, digest=gradients)
    return changed(records, RESUMED, digests={"before the step: ema": start, "after the step: ema": end})


@pytest.mark.parametrize(
    ("again", "is_edited", "outcome"),
    [
        ({"end": 3}, True, "differs"),
        ({"end": 3}, False, "identical"),
        ({"end": 3, "gradients": 8}, True, "close"),
        ({"start": 4, "end": 3}, True, "identical"),
        ({}, True, "identical"),
    ],
)
def test_after_an_edit_a_deterministic_step_must_make_the_same_of_the_same_weights(again, is_edited, outcome):
    found = verdict(one_whole_step(), one_whole_step(**again), Circumstances(is_edited=is_edited))
    assert found.outcome == outcome
    assert ("another update of ema" in found.text) == (outcome == "differs")
    assert "up to its update" not in found.text


@pytest.mark.parametrize("again", [with_errors(one_whole_step(), {RESUMED: 4e-7}), one_whole_step(gradients=8)])
@pytest.mark.parametrize(
    ("known", "is_doubted", "is_rarely_noise"),
    [
        (Circumstances(is_edited=True, was_deterministic=True), True, True),
        (Circumstances(is_edited=True, was_deterministic=True, has_compiled=True), False, False),
        (Circumstances(is_edited=True, was_deterministic=True, has_other_frozen=True), False, False),
        (Circumstances(is_edited=True), True, False),
        (Circumstances(was_deterministic=True), False, False),
    ],
)
def test_after_an_edit_each_bit_of_the_first_step_raises_a_doubt(again, known, is_doubted, is_rarely_noise):
    assert verdict(one_whole_step(), again, known).outcome == "close"
    finding = compare(one_whole_step(), again, RESUMED, known._replace(presumes_determinism=True))
    edits = ["model.py"] * known.is_edited
    doubt = doubt_of({0: finding}, 1, RESUMED, "disk", edits, was_deterministic=known.was_deterministic)
    assert (doubt.difference is not None, doubt.is_rarely_noise) == (is_doubted, is_rarely_noise)


@pytest.mark.parametrize(("machine", "is_doubted"), [(1, True), (2, False)])
def test_other_last_bits_after_an_edit_need_a_second_resume_on_the_same_machine(machine, is_doubted):
    first = changed(first_pass(), RESUMED, digests={MACHINE: 1})
    again = changed(with_errors(first, {RESUMED: 4e-7}), RESUMED, digests={MACHINE: machine})
    finding = compare(first, again, RESUMED, Circumstances(is_edited=True, presumes_determinism=True))
    doubt = doubt_of({0: finding._replace(lost=("cache",))}, 1, RESUMED, "disk", ["model.py"], was_deterministic=False)
    assert (doubt.difference is not None) == is_doubted


@pytest.mark.parametrize("lost", [(), ("cache",)])
@pytest.mark.parametrize(("steps", "error", "is_shown"), [(3, 0, True), (2, 0, None), (3, 1e-6, False)])
def test_three_steps_with_the_same_bits_show_determinism_whatever_is_not_restored(steps, error, is_shown, lost):
    first = {step: record for step, record in first_pass().items() if step < RESUMED + steps}
    finding = compare(first, with_errors(first, {RESUMED: error}), RESUMED)
    assert shown_determinism({1: finding._replace(lost=lost)}, RESUMED) is is_shown


def test_a_verdict_without_an_update_names_the_edit_that_it_could_not_judge():
    found = verdict_of({0: Finding(why_not="its trace is lost")}, 1, RESUMED, "disk", ["train.py"])
    assert found.text == "not checked, because its trace is lost. No update was compared after the change of train.py"
