"""Retries: each rule as a row, and what must hold of every history as a property."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Iterable
from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from seamark._failures.kinds import KINDS, Kind
from seamark._runtime_config import RuntimeConfig
from seamarkd.coordinator.shards.classification import Suspicion, Verdict
from seamarkd.coordinator.shards.retry import (
    MAX_FAILED_BATCHES,
    Budgets,
    Decision,
    FailedBatch,
    Failure,
    GiveUp,
    Quarantine,
    Retry,
    decide,
)

CHARGED: tuple[Kind, ...] = ("oom", "transient", "timeout", "unknown")
FREE: tuple[Kind, ...] = ("spot_preemption", "hardware")
FRESH = Budgets()
DEFAULTS = RuntimeConfig()
PATIENT = RuntimeConfig(no_progress_cycles=1_000)
NOW = 1_000.0


class Highest(random.Random):
    """Draws the longest delay that there can be."""

    def uniform(self, a: float, b: float) -> float:
        return b


def failure(kind: Kind, **known: Any) -> Failure:
    where = {"shard": "s7", "worker": "w1", "node": "n1"}
    return Failure(verdict=Verdict(kind, "it fell over", 0.9), **(where | known))


def decided(failed: Failure, budgets: Budgets = FRESH, config: RuntimeConfig = DEFAULTS) -> Decision:
    return decide(failed, budgets, config, Highest(), NOW)


def history(
    failures: Iterable[Failure | Kind], config: RuntimeConfig = DEFAULTS, budgets: Budgets = FRESH
) -> list[Decision]:
    """The decisions on these failures, one after the other, up to and with the one that gives up."""
    decisions: list[Decision] = []
    for failed in failures:
        decisions.append(decided(failed if isinstance(failed, Failure) else failure(failed), budgets, config))
        budgets = decisions[-1].budgets
        if isinstance(decisions[-1].action, GiveUp):
            break
    return decisions


def actions(decisions: list[Decision]) -> list[str]:
    return [type(decision.action).__name__ for decision in decisions]


# --- budgets of the shard ----------------------------------------------------------------------------------


@pytest.mark.parametrize("kind", CHARGED)
@pytest.mark.parametrize("retries", [0, 1, 3, 7])
@pytest.mark.parametrize("cycles", [7, 1_000])
def test_three_retries_are_four_runs(kind: Kind, retries: int, cycles: int) -> None:
    config = RuntimeConfig(no_progress_cycles=cycles, **{f"{kind}_retries": retries})  # type: ignore[arg-type]
    decisions = history([kind] * 20, config)
    assert actions(decisions) == ["Retry"] * retries + ["GiveUp"]
    assert f"{kind} once more after {retries} of {retries} retries ({kind}_retries)" in decisions[-1].action.reason


@pytest.mark.parametrize("kind", CHARGED)
def test_the_maximum_delay_doubles_with_each_retry_up_to_a_minute(kind: Kind) -> None:
    config = RuntimeConfig(no_progress_cycles=1_000, **{f"{kind}_retries": 8})  # type: ignore[arg-type]
    delays = [
        decision.action.at - NOW for decision in history([kind] * 8, config) if isinstance(decision.action, Retry)
    ]
    assert delays == [2.0, 4.0, 8.0, 16.0, 32.0, 60.0, 60.0, 60.0]


def test_the_jitter_spans_the_whole_delay_and_uses_the_given_generator() -> None:
    drawn = [decide(failure("transient"), Budgets(), RuntimeConfig(), random.Random(seed), 0.0) for seed in range(200)]
    delays = [decision.action.at for decision in drawn if isinstance(decision.action, Retry)]
    assert min(delays) < 0.2 < 1.8 < max(delays) < 2.0
    again = decide(failure("transient"), Budgets(), RuntimeConfig(), random.Random(3), 0.0)
    assert again == drawn[3]


@pytest.mark.parametrize("kind", CHARGED)
def test_a_shorter_limit_bounds_every_delay(kind: Kind) -> None:
    (decision,) = history([kind], RuntimeConfig(max_delay=0.5))
    assert isinstance(decision.action, Retry)
    assert decision.action.at == NOW + 0.5


def test_fifty_preemptions_use_no_transient_retries() -> None:
    decisions = history(["spot_preemption"] * 50 + ["transient"])
    assert decisions[-1].budgets == Budgets(transient=1, fruitless=1)
    assert decisions[-1].action.reason.startswith("transient 1 of 3, retried in 2.0 s")


def test_each_failure_kind_has_its_own_retry_budget() -> None:
    kinds: list[Kind] = [kind for kind in CHARGED for _ in range(3)]
    decisions = history(kinds, PATIENT)
    assert actions(decisions) == ["Retry"] * 12
    spent = decisions[-1].budgets
    assert (spent.oom, spent.transient, spent.timeout, spent.unknown) == (3, 3, 3, 3)
    for kind in CHARGED:
        assert isinstance(decided(failure(kind), spent, PATIENT).action, GiveUp)
    for kind in FREE:
        assert isinstance(decided(failure(kind), spent, PATIENT).action, Retry)


@pytest.mark.parametrize("kind", [*CHARGED, *FREE])
def test_a_checkpoint_resets_the_budgets_but_keeps_bad_batches_and_the_batch_size(kind: Kind) -> None:
    tried = (FailedBatch(4, ("w0",)), FailedBatch(5, ("w0", "w1"), True))
    spent = Budgets(oom=3, transient=3, timeout=3, unknown=3, fruitless=3, tried=tried, batch_size_scale=0.5)
    decision = decided(failure(kind, progressed=True), spent)
    assert isinstance(decision.action, Retry)
    left = {name: getattr(decision.budgets, name) for name in CHARGED}
    assert left == {name: int(name == kind) for name in CHARGED}
    assert decision.budgets.fruitless == int(kind in CHARGED)
    assert decision.budgets.tried == tried
    assert decision.budgets.batch_size_scale == (0.25 if kind == "oom" else 0.5)


# --- what each kind does -----------------------------------------------------------------------------------


def test_out_of_memory_halves_the_batch_size_down_to_the_floor() -> None:
    config = RuntimeConfig(oom_retries=5, no_progress_cycles=9, min_batch_size_scale=0.2)
    decisions = history(["oom"] * 6, config)
    retries = [decision for decision in decisions if isinstance(decision.action, Retry)]
    assert [decision.budgets.batch_size_scale for decision in retries] == [0.5, 0.25, 0.2, 0.2, 0.2]
    assert retries[1].action.reason == "oom 2 of 5, retried in 4.0 s with 0.25 of the batch size; it fell over"
    assert isinstance(decisions[-1].action, GiveUp)


def test_a_floor_that_was_raised_raises_no_batch_size() -> None:
    decision = decided(failure("oom"), Budgets(batch_size_scale=0.125), RuntimeConfig(min_batch_size_scale=0.5))
    assert isinstance(decision.action, Retry)
    assert decision.budgets.batch_size_scale == 0.125


@pytest.mark.parametrize("kind", [*FREE, "transient", "timeout", "unknown"])
def test_other_kinds_leave_the_batch_size(kind: Kind) -> None:
    decision = decided(failure(kind), Budgets(batch_size_scale=0.5))
    assert isinstance(decision.action, Retry)
    assert decision.budgets.batch_size_scale == 0.5


@pytest.mark.parametrize(("kind", "excluded"), [("spot_preemption", ""), ("hardware", "n1")])
def test_preemptions_and_hardware_faults_are_retried_at_once_without_charge(kind: Kind, excluded: str) -> None:
    spent = Budgets(oom=3, transient=3, timeout=3, unknown=3, fruitless=3, tried=(FailedBatch(4, ("w0",)),))
    decision = decided(failure(kind), spent)
    assert decision.budgets == spent
    assert isinstance(decision.action, Retry)
    assert (decision.action.at, decision.action.exclude_node) == (NOW, excluded)


@pytest.mark.parametrize("kind", CHARGED)
def test_no_node_is_excluded_for_a_failure_of_the_shard(kind: Kind) -> None:
    action = decided(failure(kind)).action
    assert isinstance(action, Retry)
    assert action.exclude_node == ""


# --- poison ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("workers", [("w1", "w2"), ("w1", "w1")])
def test_a_batch_that_fails_twice_on_any_workers_is_quarantined(workers: tuple[str, str]) -> None:
    first, second = history([failure("poison_input", batch=9, worker=worker) for worker in workers])
    assert first.action == Retry(
        NOW + 1.0, "", "poison_input: attempt 1 of 2 at batch 9 of shard s7, retried in 1.0 s; it fell over"
    )
    assert isinstance(second.action, Quarantine)
    assert second.action.batch == 9
    on = "w1 and w2" if workers[1] == "w2" else "w1"
    assert second.action.reason == (
        f"poison_input: attempt 2 of 2 at batch 9 of shard s7, quarantined after it failed on {on}; it fell over"
    )
    assert second.budgets.tried == (FailedBatch(9, workers, True),)


def test_two_batches_that_fail_once_each_are_both_retried() -> None:
    decisions = history([failure("poison_input", batch=batch) for batch in (1, 2)])
    assert actions(decisions) == ["Retry", "Retry"]


def test_attempts_at_a_batch_are_counted_through_checkpoints_and_other_failures() -> None:
    between: list[Failure | Kind] = [failure("transient", progressed=True), "spot_preemption", "hardware", "oom"]
    poison = failure("poison_input", batch=3)
    assert actions(history([poison, *between, poison]))[-1] == "Quarantine"


def test_poison_attempts_counts_the_runs_before_quarantine() -> None:
    config = RuntimeConfig(poison_attempts=3)
    decisions = history([failure("poison_input", batch=3)] * 3, config)
    assert actions(decisions) == ["Retry", "Retry", "Quarantine"]
    assert actions(history([failure("poison_input", batch=0)], RuntimeConfig(poison_attempts=1))) == ["Quarantine"]


def test_without_a_batch_number_the_whole_shard_is_quarantined() -> None:
    decisions = history([failure("poison_input", batch=0), failure("poison_input"), failure("poison_input")])
    assert actions(decisions) == ["Retry", "Retry", "Quarantine"]
    assert isinstance(decisions[-1].action, Quarantine)
    assert decisions[-1].action.batch is None
    assert "attempt 2 of 2 at shard s7, quarantined" in decisions[-1].action.reason


def test_a_shard_is_given_up_if_a_quarantined_batch_is_run_again() -> None:
    decisions = history([failure("poison_input", batch=3)] * 9)
    assert actions(decisions) == ["Retry", "Quarantine", "GiveUp"]
    assert "batch 3 of shard s7 is quarantined, but was run again" in decisions[-1].action.reason


def test_the_record_of_failed_batches_is_bounded() -> None:
    full = Budgets(tried=tuple(FailedBatch(batch, ("w0",)) for batch in range(MAX_FAILED_BATCHES)))
    refused = decided(failure("poison_input", batch=MAX_FAILED_BATCHES, progressed=True), full)
    assert f"more than {MAX_FAILED_BATCHES} batches" in refused.action.reason
    assert isinstance(refused.action, GiveUp)
    assert isinstance(decided(failure("poison_input", batch=0, progressed=True), full).action, Quarantine)


def test_a_shard_is_given_up_after_three_quarantined_batches_in_a_row() -> None:
    twice = [failure("poison_input", batch=batch) for batch in range(5) for _ in range(2)]
    assert actions(history(twice)) == ["Retry", "Quarantine"] * 3 + ["GiveUp"]


# --- batches that are bad without anybody's word -------------------------------------------------------------


def crash(process: str, samples: tuple[int, int] = (30, 35), kind: Kind = "transient", **known: Any) -> Failure:
    suspicion: Suspicion = known.pop("suspicion", "at once")
    given = {"process": process, "batch": samples[0] // 5, "samples": samples} | known
    return replace(failure(kind, **given), verdict=Verdict(kind, "it fell over", 0.7, suspicion))


def test_a_batch_that_crashes_two_processes_is_quarantined() -> None:
    decisions = history([crash("p1"), crash("p1"), crash("p2")])
    assert actions(decisions) == ["Retry", "Retry", "Quarantine"]
    assert decisions[-1].action == Quarantine(
        6, "batch 6 of shard s7 failed in 2 processes, and is quarantined; it fell over", (30, 35)
    )


def test_failed_batches_are_matched_by_their_samples_after_a_batch_size_change() -> None:
    decisions = history([crash("p1"), crash("p2", (32, 36)), crash("p3", (30, 32)), crash("p4", (36, 40))])
    assert actions(decisions) == ["Retry", "Quarantine", "Retry", "Retry"]
    assert isinstance(decisions[1].action, Quarantine)
    assert decisions[1].action.samples == (32, 36)


def test_a_batch_that_runs_out_of_memory_is_first_retried_in_smaller_parts() -> None:
    parts = [(30, 35), (32, 34), (33, 34)]
    runs = [crash(f"p{at}", part, "oom", suspicion="after retries") for at, part in enumerate(parts)]
    assert actions(history(runs)) == ["Retry", "Retry", "Quarantine"], "one sample has no smaller part"
    whole = [crash(f"p{at}", kind="oom", suspicion="after retries") for at in range(4)]
    assert actions(history(whole)) == ["Retry"] * 3 + ["Quarantine"]
    assert actions(history([replace(failed, process="p") for failed in whole])) == ["Retry"] * 3 + ["GiveUp"]


@pytest.mark.parametrize("kind", ["oom", "transient"], ids=["an exception", "SIGKILL"])
@pytest.mark.parametrize("size", [1, 8])
def test_each_of_many_large_batches_in_a_row_is_quarantined(kind: Kind, size: int) -> None:
    budgets = FRESH
    for start in range(0, 10 * size, size):
        runs = [crash(f"p{start}.{at}", (start, start + size), kind, suspicion="after retries") for at in range(4)]
        decisions = history(runs, budgets=budgets)
        budgets = decisions[actions(decisions).index("Quarantine")].budgets
    assert [batch.quarantined for batch in budgets.tried] == [True] * 10


def test_a_sample_is_not_quarantined_for_one_oom_and_one_kill() -> None:
    """People and schedulers send SIGKILL as well: the sample is left out only if the shard would be given up."""
    oom = crash("p0", (30, 32), "oom", suspicion="after retries")
    kills = [crash(f"p{number}", (31, 32), suspicion="after retries") for number in range(1, 4)]
    assert actions(history([oom, *kills])) == ["Retry"] * 3 + ["Quarantine"]


def test_a_batch_that_crashes_on_a_suspect_node_must_fail_on_another_node_too() -> None:
    runs = [crash("p1"), crash("p2", kind="hardware"), crash("p3", kind="hardware", node="n2")]
    assert actions(history(runs)) == ["Retry", "Retry", "Quarantine"]


# --- no progress -------------------------------------------------------------------------------------------


def test_three_retries_of_any_kinds_without_a_checkpoint_end_the_shard() -> None:
    kinds: list[Kind] = ["oom", "spot_preemption", "timeout", "hardware", "transient", "unknown"]
    decisions = history(kinds)
    assert actions(decisions) == ["Retry"] * 5 + ["GiveUp"]
    assert decisions[-1].action.reason == (
        "shard s7 given up: unknown again after 3 retries in a row made no new checkpoint (no_progress_cycles); "
        "it fell over"
    )


def test_with_checkpoints_between_failures_a_shard_is_retried_without_limit() -> None:
    mixed = [failure(kind, progressed=True) for kind in CHARGED] * 50
    assert set(actions(history(mixed))) == {"Retry"}


# --- of every history --------------------------------------------------------------------------------------

failures = st.builds(
    Failure,
    verdict=st.builds(Verdict, st.sampled_from(KINDS), st.just("it fell over"), st.just(0.9)),
    shard=st.just("s7"),
    worker=st.sampled_from(["w1", "w2"]),
    node=st.sampled_from(["n1", "n2"]),
    batch=st.none() | st.integers(0, 3),
    progressed=st.booleans(),
)
configs = st.builds(
    RuntimeConfig,
    **{f"{kind}_retries": st.integers(0, 8) for kind in CHARGED},
    poison_attempts=st.integers(1, 4),
    no_progress_cycles=st.integers(1, 12),
    poison_delay=st.floats(0, 60),
    max_delay=st.floats(0, 60),
    min_batch_size_scale=st.floats(0.001, 1),
)


@given(st.lists(failures, max_size=40), configs, st.integers(0, 9))
def test_no_sequence_of_failures_exceeds_a_retry_budget(
    happened: list[Failure], config: RuntimeConfig, seed: int
) -> None:
    rng = random.Random(seed)
    budgets = Budgets()
    since: Counter[str] = Counter()
    attempts: Counter[int | None] = Counter()
    for failed in happened:
        kind = failed.verdict.kind
        before = msgspec.json.encode(budgets)
        action, after = (decision := decide(failed, budgets, config, rng, NOW)).action, decision.budgets
        assert msgspec.json.encode(budgets) == before
        if failed.progressed:
            since.clear()
        since[kind] += 1
        attempts[failed.batch] += kind == "poison_input"
        if isinstance(action, Retry):
            assert 0.0 <= action.at - NOW <= min(60.0, config.max_delay) + 1e-9
            assert action.exclude_node == (failed.node if kind == "hardware" else "")
            if kind in CHARGED:
                assert action.at - NOW <= 2 ** since[kind] + 1e-9
                assert since[kind] <= getattr(config, f"{kind}_retries")
        if isinstance(action, Quarantine):
            assert kind == "poison_input"
            assert (action.batch, attempts[failed.batch]) == (failed.batch, config.poison_attempts)
        if kind in FREE:
            assert isinstance(action, Retry)
            assert action.at == NOW
        assert config.min_batch_size_scale <= after.batch_size_scale <= budgets.batch_size_scale <= 1.0
        assert after.fruitless <= config.no_progress_cycles
        assert all(len(tried.workers) <= config.poison_attempts for tried in after.tried)
        assert failed.verdict.evidence in action.reason
        if isinstance(action, GiveUp):
            break
        budgets = after


@given(st.permutations([kind for kind in CHARGED for _ in range(4)]))
def test_in_any_order_each_kind_has_its_three_retries(kinds: list[Kind]) -> None:
    budgets = Budgets()
    allowed: Counter[str] = Counter()
    for kind in kinds:
        decision = decided(failure(kind), budgets, PATIENT)
        allowed[kind] += isinstance(decision.action, Retry)
        budgets = decision.budgets
    assert allowed == dict.fromkeys(CHARGED, 3)


@given(st.lists(st.sampled_from([*CHARGED, *FREE]), max_size=30), configs)
def test_without_a_checkpoint_the_number_of_runs_is_bounded(kinds: list[Kind], config: RuntimeConfig) -> None:
    charged = [kind for decision, kind in zip(history(kinds, config), kinds, strict=False) if kind in CHARGED]
    assert len(charged) <= config.no_progress_cycles + 1


@given(st.lists(failures, max_size=20), configs)
def test_retry_budgets_survive_serialization(happened: list[Failure], config: RuntimeConfig) -> None:
    for decision in history(happened, config):
        for codec in (msgspec.json, msgspec.msgpack):
            assert codec.decode(codec.encode(decision.budgets), type=Budgets) == decision.budgets
