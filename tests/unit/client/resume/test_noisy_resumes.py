"""The check of a resume with the real engine, in a training whose gradients are noisy and whose losses say little."""

import os
import random
import signal
import time

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, Dataset

import seamark
from seamark._base.job_settings import ACCEPT_DIFFERENCE
from seamark._engine import pacing
from seamark._engine.resume_check import check
from seamark._engine.resume_check.samples import Sample, sample_state
from seamark._state.loaders.batch_digest import TracedBatch
from seamark._worker.stops import preemption
from support.one_rank import Diary, end_job, new_process


class Failure(Exception):
    pass


class Rows(Dataset):
    """Gives rows, optionally with a random id. Those from ``changed`` on have other values."""

    def __init__(self, size, changed=None, *, has_ids=False):
        self.size, self.has_ids = size, has_ids
        self.changed = size if changed is None else changed

    def __len__(self):
        return self.size

    def __getitem__(self, index):
        row = torch.arange(4.0).add(index + (index >= self.changed)).sin()
        return row, int.from_bytes(os.urandom(4)) if self.has_ids else 0


@pytest.fixture
def verdicts(memory, monkeypatch):
    """Returns the verdicts so far. Only the first steps get a snapshot, as if it were expensive."""
    diary = Diary()
    monkeypatch.setattr(check, "report_verdict", diary.append)
    monkeypatch.setenv(ACCEPT_DIFFERENCE.name, "1")
    monkeypatch.setattr(pacing, "CREDIT", 0.0)
    monkeypatch.setattr(check.SUSPECTS, "possible", ())
    new_process()
    return diary.read


def train(
    directory=None,
    *,
    fails_at=None,
    stops_at=None,
    harm=None,
    data=None,
    held_out=None,
    evaluates_at=8,
    noise=0.004,
    **of_loader,
):
    """Trains with a tiny learning rate. ``harm`` gets the optimizer at the begin of the first step."""
    torch.manual_seed(0)
    model = torch.nn.Linear(4, 2)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-6, fused=True)
    state = seamark.track(directory, model=model, optimizer=optimizer, max_overhead=1e-9)
    for inputs, _ in state.epoch(DataLoader(data or Rows(200), 4, **of_loader)):
        if state.step == fails_at:
            raise Failure
        if state.step == stops_at:
            os.kill(os.getpid(), signal.SIGTERM)
        if harm and state.step == state._run.first_step:
            harm(optimizer)
        model(inputs).square().mean().backward()
        unseeded = torch.Generator().manual_seed(int.from_bytes(os.urandom(7)))
        model.weight.grad *= 1 + noise * torch.randn(2, 4, generator=unseeded)
        optimizer.step()
        optimizer.zero_grad()
        if state.step == evaluates_at:
            list(DataLoader(held_out or Rows(22, has_ids=True), 2))


def fail(step=12, **options):
    with pytest.raises(Failure):
        train(fails_at=step, **options)
    new_process()


def lose_second_moment(optimizer):
    optimizer.state[optimizer.param_groups[0]["params"][-1]]["exp_avg_sq"].fill_(1.0)


def nudge_weight(optimizer):
    optimizer.param_groups[0]["params"][0].data += 1e-6


@pytest.mark.parametrize("after_sigterm", [False, True])
@pytest.mark.parametrize(
    ("harm", "difference"),
    [(None, ""), (lose_second_moment, "another optimizer state"), (nudge_weight, "other weights")],
)
def test_the_state_is_compared_before_the_first_update(verdicts, tmp_path, harm, difference, after_sigterm):
    if after_sigterm:
        with pytest.raises(SystemExit, match="143"):
            train(tmp_path, stops_at=25)
        preemption._sigterm_received = False
        end_job()
    else:
        fail(directory=tmp_path)
    train(tmp_path, harm=harm)
    (verdict,) = verdicts()
    assert verdict.differs_at == (verdict.resumed_from if harm else -1)
    assert difference in verdict.text
    assert harm or after_sigterm or "same batches" in verdict.text


@pytest.mark.parametrize("step", [8, 33])
@pytest.mark.parametrize("changed", [None, 21])
def test_an_evaluation_is_compared_in_any_repeated_step(verdicts, step, changed):
    fail(40, evaluates_at=step, noise=0)
    train(held_out=Rows(22, changed, has_ids=True), evaluates_at=step, noise=0)
    (verdict,) = verdicts()
    assert verdict.differs_at == (step if changed else -1)
    assert not changed or "other batches from the loader of Rows" in verdict.text


@pytest.mark.parametrize(("shift", "text"), [(0, "other batches from"), (4, "other samples from")])
def test_the_indices_of_samples_are_compared_apart_from_their_contents(verdicts, shift, text):
    def run(data, sampler, fails_at):
        weight = torch.ones(4, requires_grad=True)
        state = seamark.track(None, optimizer=torch.optim.SGD([weight]), max_overhead=1e-9)
        for inputs, _ in state.epoch(DataLoader(data, 4, sampler=sampler)):
            if state.step == fails_at:
                raise Failure
            (weight * inputs).sum().backward()

    with pytest.raises(Failure):
        run(Rows(100), list(range(80)), 14)
    new_process()
    run(Rows(100, changed=40), [*range(40), *range(40 + shift, 80 + shift)], None)
    (verdict,) = verdicts()
    assert verdict.text.startswith(f"the resumed run differs from step 9 on: {text} the loader of Rows")


class Varying(Rows):
    """Adds ``shift()`` to each row, and gives it with a time stamp."""

    def __init__(self, shift):
        super().__init__(200)
        self.shift = shift

    def __getitem__(self, index):
        return super().__getitem__(index)[0] + self.shift(), time.monotonic()


@pytest.mark.parametrize(
    ("shift", "workers", "outcome"),
    [
        (lambda: 0.0, 0, "identical"),
        (lambda: np.random.default_rng().normal(), 0, "equivalent"),
        (lambda: random.Random().gauss(), 0, "equivalent"),
        (lambda: np.random.default_rng().normal(), 1, "equivalent"),
        # This generator has a seed, and a state that no snapshot has.
        (map(np.sin, range(10**6)).__next__, 0, "differs"),
    ],
)
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_batches_that_no_run_repeats_are_no_loss(verdicts, shift, workers, outcome):
    options = {"data": Varying(shift), "noise": 0, "evaluates_at": None}
    options |= {"num_workers": workers, "multiprocessing_context": "fork"} if workers else {}
    fail(**options)
    train(**options)
    assert [verdict.outcome for verdict in verdicts()] == [outcome]


def test_an_unseeded_order_loses_the_position_in_an_epoch(verdicts):
    class Shuffled:
        def __iter__(self):
            return iter(np.random.default_rng().permutation(200).tolist())

    fail(sampler=Shuffled())
    train(sampler=Shuffled())
    assert [verdict.outcome for verdict in verdicts()] == ["differs"]


def test_an_evaluation_in_another_step_is_equivalent(verdicts):
    fail(noise=0, evaluates_at=7)
    train(noise=0, evaluates_at=9)
    (verdict,) = verdicts()
    assert verdict.outcome == "equivalent"
    assert verdict.text.endswith("in step 8 (another RNG state of torch)")


@pytest.mark.parametrize(("threads", "outcome"), [(1, "differs"), (2, "equivalent")])
def test_another_machine_may_round_the_batches_otherwise(verdicts, monkeypatch, threads, outcome):
    class Rounded(Rows):
        def __getitem__(self, index):
            return super().__getitem__(index)[0] * (1 + 1e-6), 0

    monkeypatch.setattr(torch, "get_num_threads", lambda: 1)
    fail()
    monkeypatch.setattr(torch, "get_num_threads", lambda: threads)
    train(data=Rounded(200))
    assert [verdict.outcome for verdict in verdicts()] == [outcome]


def test_a_lost_position_is_named_although_no_step_is_repeated(verdicts, tmp_path, monkeypatch):
    monkeypatch.setenv("SEAMARK_PROBE_AT_SIGTERM", "0")
    with pytest.raises(SystemExit, match="143"):
        train(tmp_path, stops_at=25)
    preemption._sigterm_received = False
    end_job()
    train(tmp_path, data=Rows(200, changed=0))
    (verdict,) = verdicts()
    assert verdict.outcome == "differs"
    assert verdict.text.endswith("Not restored: the position of the loader of Rows in state.epoch()")


def test_the_batches_of_a_list_in_state_data_are_compared(verdicts):
    def run(later_value, fails_at):
        weight = torch.ones(1, requires_grad=True)
        state = seamark.track(None, optimizer=torch.optim.SGD([weight]), max_overhead=1e-9)
        batches = state.data([torch.tensor([value]) for value in (*range(10), later_value, *range(10))])
        for step in state.steps(20):
            if step == fails_at:
                raise Failure
            next(batches)
            weight.sum().backward()

    with pytest.raises(Failure):
        run(1, 14)
    new_process()
    run(2, None)
    assert [verdict.differs_at for verdict in verdicts()] == [10]


def state_digest(*entries):
    weights = [torch.ones(3, requires_grad=True) for _ in entries]
    optimizer = torch.optim.SGD(weights)
    optimizer.state.update(zip(weights, entries, strict=True))
    return sample_state([optimizer], [])[1].digest()


def test_a_state_digest_tells_whose_state_a_tensor_is():
    one, two = torch.ones(3), torch.full((3,), 2.0)
    assert state_digest({"a": one}, {"a": two}) != state_digest({"a": two}, {"a": one})
    assert state_digest({"a": one, "b": [two]}) == state_digest({"b": [two], "a": one})
    assert state_digest({"a": torch.zeros(3)}) == state_digest({})


def test_a_sample_ignores_the_memory_format_and_what_it_cannot_read():
    images = torch.randn(4, 8, 5, 5).bfloat16()
    others = torch.eye(3).to_sparse(), torch.empty(0), torch.empty(2, device="meta"), None
    tensors = images.contiguous(memory_format=torch.channels_last), *others
    assert Sample(enumerate(tensors), 128, []).digest() == Sample([(0, images)], 128, []).digest()


def test_only_arrays_are_data():
    assert not TracedBatch.of((3, "text", {"time": 0.5})).has_data
    assert TracedBatch.of([torch.ones(4), torch.ones(4)]) != TracedBatch.of([torch.ones(4), torch.zeros(4)])


def test_tokens_with_a_time_stamp_have_nothing_to_round():
    assert not TracedBatch.of((torch.ones(2, 8, dtype=torch.long), torch.ones(2))).has_floats
    assert TracedBatch.of(np.ones((2, 8))).has_floats
