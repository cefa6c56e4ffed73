"""The check of a resume with the real engine on one rank, for each source of the state on one host."""

import contextlib
import ctypes
import os
import signal
import subprocess
import sys

import pytest
import torch

import seamark
from seamark._base import ladder
from seamark._base.environment import RESTART_ALL_EXIT_CODE
from seamark._base.exceptions import RestartAbort
from seamark._base.job_settings import ACCEPT_DIFFERENCE, PROBE_AT_SIGTERM
from seamark._engine import pacing
from seamark._engine.fall_back import descent, ending
from seamark._engine.resume_check import check
from seamark._storage import traces
from seamark._storage.catalog import steps_in
from seamark._storage.disk.object_directory import open_directory
from seamark._storage.disk.reader import newest_step
from seamark._storage.memory.memory_storage import MemoryStorage
from seamark._worker.stops import preemption
from support.one_rank import Diary, end_job, new_process
from support.recorded_steps import added_compilations

LIBC = ctypes.CDLL(None)


class Failure(Exception):
    pass


@pytest.fixture
def verdicts(memory, monkeypatch):
    """Returns the verdicts so far. Only the first steps get a snapshot, as if it were expensive."""
    monkeypatch.setenv(ACCEPT_DIFFERENCE.name, "1")
    diary = Diary()
    monkeypatch.setattr(check, "report_verdict", diary.append)
    monkeypatch.setattr(pacing, "CREDIT", 0.0)
    monkeypatch.setattr(check.SUSPECTS, "possible", ())
    # With some seeds, a wrong first loss is so close to the right one that only a second resume would tell.
    LIBC.srand48(2)
    new_process()
    return diary.read


def train(directory, *, fails_at=None, stops_at=None, hidden=False, noise=0.0, steps=40, **options):
    """Returns the weights. With ``hidden``, the inputs depend on a generator in C."""
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Dropout(0.1), torch.nn.Linear(8, 1))
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
    state = seamark.track(directory, model=model, optimizer=optimizer, **{"max_overhead": 1e-9} | options)
    for step in state.steps(steps):
        if step == fails_at:
            raise Failure
        if step == stops_at:
            os.kill(os.getpid(), signal.SIGTERM)
        inputs = torch.randn(16, 4) + (LIBC.lrand48() / 2**29 if hidden else 0)
        (model(inputs) - inputs[:, :1]).square().mean().backward()
        for weight in model.parameters() if noise else ():
            unseeded = torch.Generator().manual_seed(LIBC.lrand48())
            weight.grad *= 1 + noise * torch.randn(weight.shape, generator=unseeded)
        optimizer.step()
        optimizer.zero_grad()
    return model[0].weight.tolist()


def fail(directory, step=12, **options):
    with pytest.raises(Failure):
        train(directory, fails_at=step, **options)
    new_process()


def preempt(directory, **options):
    with pytest.raises(SystemExit, match="143"):
        train(directory, stops_at=25, **options)
    preemption._sigterm_received = False
    end_job()


@pytest.mark.parametrize(("hidden", "outcome"), [(False, "identical"), (True, "differs")])
@pytest.mark.parametrize("source", ["memory", "emergency checkpoint", "SIGTERM"])
def test_each_source_is_checked(verdicts, tmp_path, source, hidden, outcome):
    (preempt if source == "SIGTERM" else fail)(tmp_path, hidden=hidden)
    if source == "emergency checkpoint":
        end_job()
    train(tmp_path, hidden=hidden)
    (verdict,) = verdicts()
    assert (verdict.outcome, verdict.source) == (outcome, "memory" if source == "memory" else "disk"), verdict.text
    assert hidden or verdict.compared == (1 if source == "SIGTERM" else 12 - verdict.resumed_from)


@pytest.mark.usefixtures("mesh")
def test_the_backward_passes_with_which_a_pipeline_infers_its_shapes_are_not_compared(verdicts):
    from torch.distributed.pipelining import PipelineStage, ScheduleGPipe

    if not hasattr(PipelineStage, "_backward_metadata_inference"):
        pytest.skip("this torch infers the shapes without the loss")

    def chunked_loss(output, target):
        leaf = output.detach().requires_grad_()
        (leaf - target).square().mean().backward()
        return (output * leaf.grad).sum()

    def train_pipeline(fails_at=None):
        torch.manual_seed(0)
        model = torch.nn.Linear(4, 4)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        schedule = ScheduleGPipe(PipelineStage(model, 0, 1, torch.device("cpu")), 2, loss_fn=chunked_loss)
        for step in seamark.track(None, model=model, optimizer=optimizer, max_overhead=1e-9).steps(20):
            if step == fails_at:
                raise Failure
            schedule.step(torch.randn(8, 4), target=torch.randn(8, 4))
            optimizer.step()
            optimizer.zero_grad()

    with pytest.raises(Failure):
        train_pipeline(fails_at=12)
    new_process()
    train_pipeline()
    (verdict,) = verdicts()
    assert (verdict.outcome, verdict.resumed_from > 0) == ("identical", True), verdict.text


def test_a_resume_from_memory_takes_no_snapshot_before_the_failed_step(verdicts, tmp_path, monkeypatch):
    fail(tmp_path, step=30)
    steps, begin_copy = [], MemoryStorage.begin_copy
    monkeypatch.setattr(
        MemoryStorage,
        "begin_copy",
        lambda own, *given, **named: steps.append(given[0]) or begin_copy(own, *given, **named),
    )
    train(tmp_path)
    assert (steps[0], verdicts()[0].outcome) == (30, "identical")


def test_steps_that_no_resume_compares_are_rarely_recorded(verdicts, tmp_path, monkeypatch):
    steps, begin = [], check.Recorder.begin
    monkeypatch.setattr(
        check.Recorder, "begin", lambda own, step, **named: steps.append(step) or begin(own, step, **named)
    )
    monkeypatch.setattr(pacing, "VOTE_EVERY", 0.0)
    monkeypatch.setattr(pacing, "BACK_OFF", 1)
    monkeypatch.setattr(check, "SAMPLE_EVERY", 1e6)
    train(tmp_path, steps=100)
    assert 32 <= len(steps) <= 40


def test_the_probe_after_sigterm_changes_no_weight(verdicts, tmp_path):
    preempt(tmp_path / "stopped")
    resumed = train(tmp_path / "stopped")
    end_job()
    assert resumed == train(tmp_path / "plain")


def test_without_the_probe_nothing_is_compared_after_sigterm(verdicts, tmp_path, monkeypatch):
    monkeypatch.setenv(PROBE_AT_SIGTERM.name, "0")
    preempt(tmp_path)
    train(tmp_path)
    assert [verdict.text for verdict in verdicts()] == ["not checked, because no recorded step is repeated"]


def test_a_probe_that_reaches_no_backward_pass_still_ends_the_process(tmp_path):
    script = """
import os, signal, sys, threading, torch, seamark
weight = torch.ones(1, requires_grad=True)
for step in seamark.track(sys.argv[1], optimizer=torch.optim.SGD([weight])).steps(100):
    if step == 3:
        os.kill(os.getpid(), signal.SIGTERM)
    if step == 5:
        print("blocked")
        threading.Event().wait()
    weight.sum().backward()
"""
    ended = subprocess.run([sys.executable, "-c", script, tmp_path], capture_output=True, text=True, check=False)
    assert (ended.returncode, ended.stdout) == (143, "blocked\n"), ended.stderr
    assert "step 5: the state is saved" in ended.stderr


@pytest.mark.parametrize("noise", [1e-6, 4e-3])
def test_noisy_gradients_raise_no_alarm(verdicts, noise):
    fail(None, 30, noise=noise)
    train(None, noise=noise)
    assert [verdict.outcome in ("close", "identical") for verdict in verdicts()] == [True]


@pytest.mark.parametrize(
    ("damage", "reason"),
    [
        (lambda path: path.write_bytes(path.read_bytes()[:-9]), "the trace of the first pass is damaged"),
        (lambda path: path.unlink(), "no trace was saved with the checkpoint"),
        (lambda path: (path.unlink(), path.mkdir()), "the trace can't be read"),
    ],
)
def test_a_damaged_trace_is_not_checked(verdicts, tmp_path, damage, reason):
    fail(tmp_path, hidden=True)
    end_job()
    damage(tmp_path / traces.FOLDER / "rank-0")
    train(tmp_path, hidden=True)
    (verdict,) = verdicts()
    assert verdict.outcome == "not checked"
    assert verdict.text.startswith(f"not checked, because {reason}")


def test_the_trace_of_another_run_in_the_same_directory_is_not_used(verdicts, tmp_path):
    for name in ("own", "other"):
        fail(tmp_path / name, hidden=True)
        end_job()
    (tmp_path / "other" / traces.FOLDER / "rank-0").replace(tmp_path / "own" / traces.FOLDER / "rank-0")
    train(tmp_path / "own", hidden=True)
    assert [verdict.outcome for verdict in verdicts()] == ["not checked"]


def test_a_failure_before_the_verdict_does_not_lose_the_first_pass(verdicts):
    fail(None, hidden=True)
    with contextlib.suppress(Failure):
        for _ in seamark.track(None, **objects_of_train()).steps(40):
            raise Failure
    new_process()
    train(None, hidden=True)
    assert [verdict.outcome for verdict in verdicts()] == ["differs"]


def objects_of_train():
    model = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Dropout(0.1), torch.nn.Linear(8, 1))
    return {"model": model, "optimizer": torch.optim.Adam(model.parameters(), lr=0.01)}


def test_a_difference_is_not_blamed_on_a_later_exact_resume(verdicts):
    fail(None, 12, hidden=True)
    fail(None, 30)
    train(None)
    assert [verdict.outcome for verdict in verdicts()] == ["differs", "identical"]


@pytest.fixture
def falls(verdicts, monkeypatch):
    """Lets a resume that differs take a rung, and returns the verdicts."""
    monkeypatch.delenv(ACCEPT_DIFFERENCE.name)
    for module in (descent, ending):
        monkeypatch.setattr(module, "report_verdict", check.report_verdict)
    return verdicts


def test_a_tracked_loop_that_differs_is_replayed_when_the_script_runs_again(falls, tmp_path):
    LIBC.srand48(0)
    undisturbed = train(None, hidden=True)
    end_job()
    fail(tmp_path, hidden=True)
    end_job()
    with pytest.raises(SystemExit, match=str(RESTART_ALL_EXIT_CODE)):
        train(tmp_path, hidden=True)
    end_job()
    LIBC.srand48(0)
    assert train(tmp_path, hidden=True) == undisturbed
    assert [(verdict.rung, verdict.restarts) for verdict in falls()] == [("replay", True), ("replay", False)]


def test_a_replay_that_ends_sooner_than_the_first_pass_saves_the_newest_state(falls, tmp_path):
    fail(tmp_path, 30, hidden=True)
    with pytest.raises(SystemExit):
        train(tmp_path, hidden=True)
    end_job()
    saved = newest_step(open_directory(str(tmp_path)))
    train(tmp_path, hidden=True, steps=saved - 1)
    end_job()
    assert newest_step(open_directory(str(tmp_path))) == saved - 1


def test_a_run_without_a_right_rung_keeps_the_state_from_before_the_resume(falls, tmp_path, monkeypatch):
    monkeypatch.setattr(ladder, "LONGEST_REPLAY", 0)
    fail(tmp_path, hidden=True)
    for _ in range(2):
        with pytest.raises(RestartAbort, match="add --accept-difference"):
            train(tmp_path, hidden=True, max_overhead=None, save_every=0)
        end_job()
    monkeypatch.setenv(ACCEPT_DIFFERENCE.name, "1")
    train(tmp_path, hidden=True)
    found = [(verdict.resumed_from, verdict.outcome) for verdict in falls()]
    assert found == [(found[0][0], "differs")] * 2


def test_sigterm_before_the_verdict_saves_nothing(falls, tmp_path):
    fail(tmp_path, 30)
    end_job()
    saved = newest_step(open_directory(str(tmp_path)))
    with pytest.raises(SystemExit, match="143"):
        train(tmp_path, stops_at=saved + 2)
    preemption._sigterm_received = False
    end_job()
    train(tmp_path)
    assert (falls()[-1].resumed_from, newest_step(open_directory(str(tmp_path)))) == (saved, 40)


def test_an_exact_resume_takes_snapshots_again(falls):
    fail(None)
    fail(None, 30, max_overhead=None)
    train(None)
    first, second = falls()
    assert (first.outcome, second.resumed_from) == ("identical", 30)


def test_a_long_run_has_a_small_trace(verdicts, memory):
    train(None, steps=400, max_overhead=None)
    (data,) = traces.traces_in(memory.within("0"), traces.OWN).values()
    assert len(traces.RankTrace.decode(data).records) <= 2 * traces.MOST_COMPARED


def test_the_loss_is_recorded_without_the_factor_of_a_grad_scaler(verdicts, memory):
    weight, scaler = torch.ones(1, requires_grad=True), torch.amp.GradScaler("cpu")
    for _ in seamark.track(None, optimizer=torch.optim.SGD([weight]), scaler=scaler).steps(2):
        scaler.scale(3 * weight.sum()).backward()
    (data,) = traces.traces_in(memory.within("0"), traces.OWN).values()
    assert [record.losses for record in traces.RankTrace.decode(data).records] == [(3.0,), (3.0,)]


@pytest.mark.parametrize("compiled", ["model", "step"])
def test_recording_compiles_nothing(verdicts, memory, compiled):
    assert added_compilations("cpu", compiled, memory) == 0


@pytest.mark.parametrize("parts", [1, 2, 8])
def test_a_checkpoint_has_the_loss_of_all_micro_batches_of_a_step(verdicts, tmp_path, parts):
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    state = seamark.track(tmp_path, model=model, optimizer=optimizer)
    for _ in state.steps(3):
        for _ in range(parts):
            ((model(torch.ones(1)).sum() * 0 + 4) / parts).backward()
        optimizer.step()
    assert [saved.loss for saved in steps_in(str(tmp_path))] == [4.0]
