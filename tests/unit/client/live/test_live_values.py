"""Dicts, lists, generators and metrics of ``build``, the seed, and what the script does around its loop."""

from __future__ import annotations

import argparse
import io
import math
import pickle
import random
from collections import defaultdict
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn

from seamark._checks.loop_source import ForStatement
from seamark._state.encoding import from_bytes
from seamark._state.own_state import CopyHistory, Moment, catch_up
from seamark._storage.disk.disk_storage import wait_for_writes
from seamark.inprocess.exceptions import RestartAbort
from seamark.live.live import Live


class Fault(Exception):
    pass


def model_and_optimizer():
    model = nn.Sequential(nn.Linear(3, 3), nn.Dropout(), nn.Linear(3, 1))
    return {"model": model, "optimizer": torch.optim.Adam(model.parameters(), lr=0.1)}


def with_values():
    torchmetrics = pytest.importorskip("torchmetrics")
    torch.manual_seed(5)
    generators = {"noise": torch.Generator().manual_seed(1), "dice": random.Random(2), "rng": np.random.default_rng(3)}
    values = {"run": {"best": math.inf, "logs": defaultdict(list)}, "history": [], "mean": torchmetrics.MeanMetric()}
    return model_and_optimizer() | generators | values


def train(state, steps, commit, faults=()):
    """The same loop with and without Seamark. It changes values before and after the commit."""
    logs = state["run"]["logs"]
    state["run"]["ahead"] = torch.randn(4, 3, generator=state["noise"])
    for step in steps:
        loss = state["model"](state["run"]["ahead"] * state["dice"].random() + state["rng"].random()).square().mean()
        state["run"]["ahead"] = torch.randn(4, 3, generator=state["noise"])
        state["mean"].update(loss.detach())
        logs["loss"].append(np.float64(loss.item()))
        loss.backward()
        if step in faults:
            raise Fault
        commit(state["optimizer"].step, state["optimizer"].zero_grad)
        state["run"]["best"] = min(state["run"]["best"], loss.item())
        state["history"].append((step, torch.rand(1).item()))
    return state["model"][0].weight.tolist(), state["run"]["best"], logs, state["history"], state["mean"].compute()


@pytest.mark.parametrize("source", ["the same process", "the host's memory", "the disk"])
@pytest.mark.parametrize("fault_at", [0, 4, 5])
def test_values_and_random_numbers_are_those_of_the_plain_script(call, tmp_path, request, source, fault_at) -> None:
    expected = train(with_values(), range(7), lambda *updates: [update() for update in updates])
    if source == "the host's memory":
        request.getfixturevalue("memory")
    directory = str(tmp_path / "ckpt") if source == "the disk" else ""
    live = Live(call, with_values, directory, every=2, seed=None)
    with pytest.raises(Fault):
        train(live.state.objects, live.steps(7), live.commit, [fault_at])
    wait_for_writes()
    if source != "the same process":
        call.replace_process()
    live = Live(call.restarted(), with_values, directory, every=2, seed=None)
    assert live.step == (fault_at // 2 * 2 if source == "the disk" else fault_at)
    assert train(live.state.objects, live.steps(7), live.commit) == expected


class Noisy(torch.utils.data.Dataset):
    def __len__(self):
        return 12

    def __getitem__(self, index):
        return index + torch.rand(())


@pytest.mark.parametrize("has_generator", [False, True])
@pytest.mark.parametrize("fault_at", [2, 4, 6])
def test_without_a_seed_a_loader_shuffles_as_in_the_plain_script(call, caplog, has_generator, fault_at) -> None:
    def loader():
        torch.manual_seed(1)
        generator = torch.Generator().manual_seed(2) if has_generator else None
        return torch.utils.data.DataLoader(Noisy(), 3, shuffle=True, generator=generator)

    def function(fault_at):
        made = loader()
        live = Live(call.restarted(), lambda: {"seen": []}, "", every=9, seed=None)
        batches = live.data(made)
        for step in live.steps(12):
            live.seen.append((next(batches) + torch.rand(())).tolist())
            if step == fault_at:
                raise Fault
            live.commit()
        return live.seen

    with pytest.raises(Fault):
        function(fault_at)
    seen, plain = function(-1), loader()
    assert seen == [(batch + torch.rand(())).tolist() for _ in range(3) for batch in plain]
    assert "has lost" not in caplog.text


def test_a_value_cannot_be_rebound_or_use_a_reserved_name(call) -> None:
    live = Live(call, lambda: {"history": []}, "", every=9, seed=0)
    live.history += [1]
    with pytest.raises(AttributeError, match="change it in place"):
        live.history = []
    with pytest.raises(TypeError, match="give it another name"):
        Live(call, lambda: {"state": {}}, "", every=9, seed=0)


def test_a_value_that_is_too_large_to_copy_is_named_after_a_fault(call, caplog) -> None:
    for _ in range(2):
        assert "is not copied" not in caplog.text
        live = Live(call.restarted(), lambda: {"best": {}}, "", every=9, seed=0)
        for _ in live.steps(2):
            live.best["weights"] = torch.zeros(300_000)
            live.commit()
    assert "best is not copied in each step" in caplog.text


def test_saved_values_can_call_no_function() -> None:
    with pytest.raises(KeyError):
        from_bytes(pickle.dumps(Path("a")))


def history(*copies, by_commit=(), differing=()):
    """With the object x at the vote of step 6, after its commit, and at the begin of step 7."""
    moments = (Moment.VOTE.at(6), Moment.COMMITTED.at(7), Moment.BEGIN.at(7))
    return CopyHistory({at: {"x": x} for at, x in zip(moments, copies, strict=False)}, set(by_commit), set(differing))


@pytest.mark.parametrize(
    ("leader", "behind", "outcome"),
    [
        pytest.param(history(1, 2, 3), history(7, 8, 9), "own", id="both have ended the step"),
        pytest.param(history(1, 2, 2, by_commit="x"), history(1), "taken", id="a counter, killed in the commit"),
        pytest.param(history(1, 1, 2), history(1, 1), "taken", id="a best loss, killed in the evaluation"),
        pytest.param(history(1, 1, 1, differing="x"), history(7), "own", id="a generator, killed in the commit"),
        pytest.param(history(1, 2, 2, by_commit="x"), history(7), "lost", id="a hidden state, killed in the commit"),
        pytest.param(history(1, 1, 1, differing="x"), history(7, by_commit="x"), "lost", id="only its commit changes"),
        pytest.param(history(1, 1, 1), history(), "taken, lost", id="the host is lost"),
    ],
)
def test_a_lagging_rank_copies_a_value_from_the_leader_only_if_both_were_equal_before(leader, behind, outcome) -> None:
    plan = catch_up([leader, behind], 7, values={"x"})
    assert (plan.leader, plan.taken[0], plan.lost[0]) == (0, set(), set())
    assert (bool(plan.taken[1]), bool(plan.lost[1])) == ("taken" in outcome, "lost" in outcome)


@pytest.mark.parametrize("when", ["before", "after"])
def test_the_seed_is_that_of_the_script_and_is_saved(call, tmp_path: Path, caplog, when) -> None:
    def drawn(seed, directory="", until=3):
        call.replace_process()
        torch.manual_seed(seed if when == "before" else 0)
        live = Live(call.restarted(), dict, str(directory), every=9, seed=...)
        torch.manual_seed(seed) if when == "after" else None
        return [(torch.rand(1).item(), live.commit())[0] for _ in live.steps(until)]

    assert drawn(1) == drawn(1) != drawn(2)
    assert drawn(1, tmp_path, until=2) + drawn(2, tmp_path) == drawn(1)
    assert "random values differ from a run without Seamark" in caplog.text


def steps_of(live, until, fault_at=-1):
    for step in live.steps(until):
        if step == fault_at:
            raise Fault
        live.model(torch.randn(4, 3)).sum().backward()
        live.commit(live.optimizer.step, live.optimizer.zero_grad)


def seeded():
    torch.manual_seed(0)
    return model_and_optimizer()


@pytest.mark.parametrize("steps_before", [0, 2])
def test_weights_that_change_before_a_loop_end_the_job(call, steps_before) -> None:
    live = Live(call, seeded, "", every=9, seed=...)
    if steps_before:
        steps_of(live, steps_before)
    live.model[2].bias.data.zero_()
    with pytest.raises(RestartAbort, match=rf"model.2.bias was changed between call.live\(\) and step {steps_before}"):
        steps_of(live, 4)


def test_weights_may_be_set_if_the_step_is_0(call) -> None:
    live = Live(call, seeded, "", every=9, seed=...)
    if live.step == 0:
        live.model[2].bias.data.fill_(7)
    for _ in live.steps(1):
        live.commit()
    assert live.model[2].bias == 7


def test_code_before_and_after_the_loop_has_its_effect_once(call, tmp_path: Path) -> None:
    def function(directory, fault_at=-1):
        live = Live(call.restarted(), seeded, str(directory), every=9, seed=...)
        live.optimizer.param_groups[0]["lr"] *= 2
        steps_of(live, 4, fault_at)
        live.model[0].weight.data.mul_(2)
        return live.model[0].weight.tolist(), torch.rand(1)

    expected = function("")
    call.replace_process()
    for fault_at in (0, 2):
        with pytest.raises(Fault):
            function(tmp_path, fault_at)
    assert function(tmp_path) == function(tmp_path) == expected


@pytest.mark.parametrize("fault_at", [1, 2])
def test_a_setting_that_changes_between_two_loops_outlives_a_fault(call, fault_at) -> None:
    def function(fault_at=-1):
        live = Live(call.restarted(), seeded, "", every=9, seed=...)
        steps_of(live, 2, fault_at)
        if fault_at == 2:
            raise Fault
        live.optimizer.param_groups[0]["lr"] /= 10
        steps_of(live, 4)
        return live.model[0].weight.tolist()

    expected = function()
    call.replace_process()
    with pytest.raises(Fault):
        function(fault_at)
    assert function() == expected


class Meter:
    scale = 1.0

    def __init__(self):
        self.sum, self.last, self.files, self.is_on = 0, 0, [], True

    def update(self, value):
        self.last = value
        self.sum += value

    @torch.no_grad()
    def __call__(self, name):
        files = self.files
        self.files.append(name)
        return files


def evaluate(meter, rows):
    global BEST
    total = 0
    for row in rows:
        total += row
        meter.update(row)
    if total > BEST:
        BEST = total


BEST = 0


def loop_with(body: str, tmp_path: Path) -> ForStatement:
    (tmp_path / "script.py").write_text(f"for step in live.steps(9):\n    {body}\n")
    return ForStatement(str(tmp_path / "script.py"), 1)


@pytest.mark.parametrize(
    ("body", "carried"),
    [
        ("loss = f(); total += loss", ["total"]),
        ("y = f(x); x = g()", ["x"]),
        ("x = g(); y = f(x, [total for total in y2])", []),
        ("if step == 2: x = g()\n    f(x)", ["x"]),
        ("if step == 2: meter.is_on = False", ["meter.is_on"]),
        ("if step == 2: meter.scale = 0.5", ["meter.scale"]),
        ("losses[1].p += 0.1", ["losses[1].p"]),
        ("if f() < self.best: self.best = f()", ["self.best"]),
        ("losses.append(f()); counts['a'] += 1; kept['a'] = losses[0]", ["losses", "counts"]),
        ("x = next(batches); log.write('')", ["batches"]),
        ("print(x, end='', file=log)", []),
        ("print(x, file=sys.stderr)", []),
        ("meter.update(1); meter('a')", ["meter.sum", "meter.files"]),
        ("evaluate(meter, rows=losses)", ["meter.sum", "BEST"]),
        ("live.commit(meter.update)", ["meter.sum"]),
        ("live.commit(f, *([evaluate] if step == 7 else []))", ["BEST"]),
        ("if step == 7: self.register_forward_hook(f)", ["self.register_forward_hook()"]),
        ("meter = Meter(); meter.update(1)", []),
    ],
)
def test_variables_that_carry_something_from_step_to_step_are_found(body, carried, tmp_path: Path) -> None:
    kept, trainer = {}, nn.Module()
    trainer.best = 1.0
    variables = {"total": 0, "x": 1, "self": trainer, "losses": [], "counts": {}, "batches": iter(()), "kept": kept}
    variables |= {"log": io.StringIO(), "meter": Meter(), "evaluate": evaluate}
    effects = loop_with(body, tmp_path).effects(variables, lambda value: value is kept)
    assert (effects.carried, effects.writes_files) == (carried, "log" in body)


def test_weights_that_change_after_a_break_are_not_taken_for_trained_ones(call) -> None:
    def function():
        live = Live(call.restarted(), seeded, "", every=9, seed=...)
        for step in live.steps(9):
            if step == 3:
                break
            live.model(torch.randn(4, 3)).sum().backward()
            live.commit(live.optimizer.step, live.optimizer.zero_grad)
        last = live.model[0].weight.tolist()
        live.model[0].weight.data.zero_()
        return last

    assert function() == function()


@pytest.mark.parametrize(
    ("body", "has_code"),
    [
        ("f(); live.commit()", False),
        ("if a: live.commit(f)\n    else: live.commit(g)", False),
        ("live.commit(); f()", True),
        ("live.commit()\n    if a: f()", True),
        ("train_step()", True),
    ],
)
def test_code_after_the_commit_is_found(body, has_code, tmp_path: Path) -> None:
    assert loop_with(body, tmp_path).has_code_after_commit == has_code


def test_after_a_fault_the_terminal_names_reset_variables_and_code_that_was_left_out(call, caplog) -> None:
    def function():
        live, seen = Live(call.restarted(), dict, "", every=9, seed=0), 0
        for step in live.steps(4):
            seen += step
            live.commit()
            if step == 1:
                raise Fault

    with pytest.raises(Fault):
        function()
    assert not caplog.text
    function()
    assert "are reset to their initial values: seen." in caplog.text
    assert "the code after live.commit() is not repeated" in caplog.text


@pytest.mark.parametrize(
    ("body", "named"),
    [
        ("total += f()\n    if f() < best: best = f()", ["best", "total"]),
        ("meter.update(1); meter('a')", ["meter"]),
        ("meter.update(time.time() - x); x = time.time(); total += 1", ["total"]),
        ("lazy.f(); total += 1", ["total"]),
    ],
)
def test_a_note_has_each_object_once_with_deciders_first_and_no_timers(body, named, tmp_path: Path, caplog) -> None:
    # The lazy modules of transformers have a set under the name that torch has for a module's layers.
    lazy = argparse.Namespace(_modules={"a"})
    variables = {"total": 0, "best": 1.0, "x": 0.0, "meter": Meter(), "lazy": lazy}
    assert loop_with(body, tmp_path).effects(variables, lambda _: False).worth_naming() == named
    assert not caplog.text
