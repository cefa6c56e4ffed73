"""Seamark's optimizer hooks in a step that is compiled without graph breaks."""

from __future__ import annotations

import pytest
import torch
from torch._dynamo.testing import CompileCounter

from seamark._torch.hooks import before_each_update
from seamark._torch.whole_graphs import UncompiledHook
from seamark._worker.activity.updates import UPDATES


class Descent(torch.optim.Optimizer):
    """Unlike torch's optimizers, it has no graph break of its own."""

    def __init__(self):
        self.weight = torch.nn.Parameter(torch.zeros(()))
        self.weight.grad = torch.ones(())
        super().__init__([self.weight], {})

    @torch.no_grad()
    def step(self):
        if self.weight.grad is not None:
            self.weight.sub_(self.weight.grad)


@pytest.fixture(autouse=True)
def fresh_compiler():
    yield
    torch.compiler.reset()


@pytest.mark.parametrize("fullgraph", [True, False])
def test_hooks_run_around_each_step_and_nothing_is_compiled_again(fullgraph):
    optimizer = Descent()
    counter = CompileCounter()
    seen = []
    optimizer.register_step_pre_hook(UncompiledHook(lambda found, *_: seen.append(found.weight.item())))
    after = UncompiledHook(lambda found, *_: seen.append(found.weight.item()), is_post_hook=True)
    optimizer.register_step_post_hook(after)
    step = torch.compile(lambda: optimizer.step(), backend=counter, fullgraph=fullgraph)
    step()
    compiled = counter.frame_count
    step()
    step()
    assert seen == [0, -1, -1, -2, -2, -3]
    assert counter.frame_count == compiled


def test_a_step_that_names_no_tensor_stays_compiled_behind_the_hook():
    UPDATES.install(in_compiled_code=True)
    optimizer = Descent()
    counter = CompileCounter()
    before = UPDATES.count
    step = torch.compile(optimizer.step, backend=counter)
    step()
    step()
    assert (UPDATES.count - before, optimizer.weight.item()) == (2, -2)
    assert counter.frame_count == 1


def test_an_update_in_a_whole_graph_can_be_skipped():
    optimizer = Descent()
    step = torch.compile(lambda: optimizer.step(), backend="eager", fullgraph=True)
    step()

    def drop_gradient(found):
        found.weight.grad = None

    with before_each_update(optimizer, drop_gradient):
        step()
    assert optimizer.weight.item() == -1
    optimizer.weight.grad = torch.ones(())
    step()
    assert optimizer.weight.item() == -2
