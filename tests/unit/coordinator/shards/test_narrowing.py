"""Which samples of a shard are lost, and at what cost, if some of them fail wherever they run."""

from __future__ import annotations

import random
from typing import NamedTuple

import pytest
from hypothesis import given
from hypothesis import strategies as st

from seamark._runtime_config import RuntimeConfig
from seamark._shards.batching import Batching
from seamarkd.coordinator.shards.classification import Verdict
from seamarkd.coordinator.shards.narrowing import narrow
from seamarkd.coordinator.shards.retry import Budgets, Failure, GiveUp, Quarantine, decide

CRASH = Verdict("transient", "it fell over", 0.7, "at once")
POISON = Verdict("poison_input", "it is no text", 0.95)
TOO_LARGE = Verdict("oom", "it needs more", 0.9, "after retries")
SIZE = 64
BATCH = 8


class Outcome(NamedTuple):
    lost: set[int]
    failures: int
    is_given_up: bool


def run(fails, verdict=CRASH, *, is_caught=False, processes=1_000) -> Outcome:
    """Runs a shard that never makes a checkpoint. ``fails`` says whether a range of samples fails."""
    budgets = Budgets()
    gaps = []
    for attempt in range(1_000):
        spans = Batching(SIZE, BATCH, 0).spans(int(BATCH * budgets.batch_size_scale), (), gaps, budgets.narrowed)
        span = next((span for span in spans if fails(range(span.start, span.stop))), None)
        lost = {sample for gap in gaps for sample in range(*gap)}
        if span is None:
            return Outcome(lost, attempt, is_given_up=False)
        failure = Failure(
            verdict=verdict,
            shard="s",
            worker="w",
            node="n",
            process=f"p{min(attempt, processes - 1)}",
            batch=int(span.index),
            samples=(span.start, span.stop),
            is_caught=is_caught,
        )
        decision = narrow(failure, decide(failure, budgets, RuntimeConfig(), random.Random(0), 0.0), 0.0)
        budgets = decision.budgets
        if isinstance(decision.action, GiveUp):
            return Outcome(lost, attempt + 1, is_given_up=True)
        if isinstance(decision.action, Quarantine):
            gaps.append(decision.action.samples)
    raise AssertionError("the shard never ends")


@pytest.mark.parametrize("verdict", [CRASH, POISON, TOO_LARGE])
@pytest.mark.parametrize("bad", [0, 21, 63])
def test_a_bad_sample_costs_its_own_result_and_four_failures(verdict: Verdict, bad: int) -> None:
    outcome = run({bad}.intersection, verdict)
    assert (outcome.lost, outcome.is_given_up) == ({bad}, False)
    assert outcome.failures == 4


@given(st.sets(st.integers(0, SIZE - 1), max_size=20), st.sampled_from([CRASH, POISON]))
def test_caught_failures_cost_only_the_bad_samples(bad: set[int], verdict: Verdict) -> None:
    outcome = run(bad.intersection, verdict, is_caught=True)
    assert (outcome.lost, outcome.is_given_up) == (bad, False)


def test_three_samples_in_a_row_may_end_their_processes() -> None:
    assert run({8, 9, 10, 12}.intersection).lost == {8, 9, 10, 12}


def test_a_batch_that_fails_only_as_a_whole_loses_nothing() -> None:
    assert run(lambda samples: 20 in samples and len(samples) > 1) == (set(), 2, False)


def test_a_script_that_cannot_run_a_single_sample_loses_one_batch_within_the_default_restarts() -> None:
    assert run(lambda samples: 20 in samples or len(samples) == 1) == (set(range(16, 24)), 9, False)


def test_a_sample_of_a_bad_batch_is_left_out_if_one_process_gets_all_its_retries() -> None:
    assert run({20}.intersection, is_caught=True, processes=2).lost == {20}


@pytest.mark.parametrize("is_caught", [False, True])
def test_a_shard_is_given_up_after_three_batches_without_a_good_sample(is_caught: bool) -> None:
    outcome = run(bool, is_caught=is_caught)
    assert (outcome.lost, outcome.is_given_up) == (set(range(3 * BATCH)), True)
