"""Which parts of a step count as computing. A clock that only the test moves takes the place of the real one."""

from __future__ import annotations

import threading
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
from torch._dynamo.testing import CompileCounter

from seamark._torch.background import Background
from seamark._worker.activity import compute_time
from seamark._worker.activity.compute_time import ComputeTimer
from seamark._worker.activity.progress import ProgressPage


class Training:
    """One rank with a timer. Each reading of the clock takes ``tick`` seconds."""

    def __init__(self) -> None:
        self.now = self.tick = 0.0
        self.page = ProgressPage.from_env(environ={})
        self.timer = ComputeTimer(self.page)
        self.model = torch.nn.Linear(2, 2)
        self.optimizer = torch.optim.SGD(self.model.parameters())

    def clock(self) -> float:
        self.now += self.tick
        return self.now

    def step(self, seconds: float = 1.0, optimizer: object = None) -> None:
        self.now += seconds
        self.model(torch.ones(2)).sum().backward()
        self.timer.before_update(optimizer or self.optimizer)

    @property
    def times(self) -> list[tuple[float, float]]:
        return self.page.step_times(0)[1]


@pytest.fixture
def training(monkeypatch):
    for owner, name in compute_time._waiting_methods():
        monkeypatch.setattr(owner, name, vars(owner)[name])
    made = Training()
    monkeypatch.setattr(compute_time, "time", SimpleNamespace(monotonic=lambda: made.now, perf_counter=made.clock))
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    yield made
    made.timer.forget()
    dist.destroy_process_group()


def test_a_step_lasts_from_one_update_to_the_next(training):
    for seconds in (9.0, 1.0, 2.0):
        training.step(seconds)
    assert training.times == [(1.0, 1.0), (2.0, 2.0)]


def test_two_optimizers_share_a_step(training):
    other = torch.optim.SGD(training.model.parameters())
    for _ in range(3):
        training.step(1.0)
        training.step(2.0, other)
    assert training.times == [(3.0, 3.0)] * 2


def test_short_steps_are_mostly_left_out(training):
    for _ in range(1_000):
        training.step(0.001)
    assert training.page.step_times(0)[0] == 2


def test_the_page_has_the_latest_steps_that_the_agent_does_not_know(training):
    for seconds in range(21):
        training.step(float(seconds))
    assert training.page.step_times(18) == (20, [(19.0, 19.0), (20.0, 20.0)])
    assert [step for step, _ in training.times] == list(range(9, 21))


def test_a_step_with_a_fault_does_not_count(training):
    training.step()
    training.timer.forget()
    training.step(60.0)
    training.step(1.0)
    assert training.times == [(1.0, 1.0)]


def test_a_collective_is_a_wait_only_in_the_thread_that_trains(training):
    training.step()
    training.tick = 1.0
    other = threading.Thread(target=dist.all_reduce, args=(torch.ones(1),))
    other.start()
    other.join()
    assert len(training.timer.step.marks) == 1
    dist.all_reduce(torch.ones(1))
    Background("test").result()
    training.tick = 0.0
    training.step()
    ((step, compute),) = training.times
    assert step - compute == 3.0, "the call, the wait for its work, and the wait for the thread"


def test_the_wait_of_ddp_at_the_end_of_the_backward_pass_is_no_computing(training):
    class SlowGradient(torch.autograd.Function):
        forward = staticmethod(lambda _, tensor: tensor.clone())

        @staticmethod
        def backward(_, gradient):
            training.now += 2.0
            return gradient

    def exchange(_, bucket):
        def waits():
            training.now += 5.0

        torch.autograd.Variable._execution_engine.queue_callback(waits)
        done = torch.futures.Future()
        done.set_result(bucket.buffer())
        return done

    exchange.__annotations__ = {}
    ddp = torch.nn.parallel.DistributedDataParallel(training.model)
    ddp.register_comm_hook(None, exchange)
    training.model = lambda batch: SlowGradient.apply(ddp(batch))
    for _ in range(3):
        training.step(1.0)
    assert training.times == [(8.0, 3.0)] * 2


def test_a_process_group_that_is_written_in_python_keeps_its_inherited_methods(training):
    class Group(dist.ProcessGroup):
        pass

    training.step()
    with pytest.raises(RuntimeError, match=r"[Bb]ackend"):
        Group(0, 1).allreduce([torch.ones(1)])


def test_measuring_makes_torch_compile_nothing_again(training):
    counter, ddp = CompileCounter(), torch.nn.parallel.DistributedDataParallel(torch.nn.BatchNorm1d(2))
    optimizer = torch.optim.SGD(ddp.parameters())

    @torch.compile(backend=counter)
    def passes(batch):
        loss = ddp(batch).sum()
        loss.backward()
        dist.all_reduce(loss.detach())

    for _ in range(2):
        passes(torch.randn(3, 2))
    before = counter.frame_count, torch._dynamo.utils.counters["frames"]["ok"]
    for seconds in (1.0, 0.001, 0.001, 1.0, 1.0):
        training.timer.before_update(optimizer)
        passes(torch.randn(3, 2))
        training.now += seconds
    assert (counter.frame_count, torch._dynamo.utils.counters["frames"]["ok"]) == before
    assert training.times
    torch._dynamo.reset()


def test_a_timed_method_keeps_its_name(training):
    work = dist.all_reduce(torch.ones(1), async_op=True)
    original = work.wait
    training.step()
    assert work.wait != original
    assert (work.wait.__name__, work.wait.__qualname__) == (original.__name__, original.__qualname__)
    assert work.wait()
