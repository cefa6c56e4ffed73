"""Restarts in process on GPUs: while CUDA starts, while NCCL makes a communicator, after hangs, with an old NCCL."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
from gpu_jobs import run_job

pytestmark = pytest.mark.gpus(2)

SLOW_DRIVER = """
@seamark.Wrapper()
def train(call: seamark.CallWrapper):
    if (RANK, call.state.restarts) == (0, 0):
        wait_until((OUT / "starts").exists)
        time.sleep(0.3)
        raise ValueError("while the other rank starts CUDA")
    (OUT / "starts").touch()
    torch.cuda.init()
    torch.manual_seed(5)
    say("drawn", [torch.randn(2, device=GPU).tolist(), torch.cuda.is_initialized()])

say("process")
train()
"""


@pytest.mark.release
@pytest.mark.simulated
def test_a_rank_that_starts_cuda_is_neither_interrupted_nor_replaced(home: Path) -> None:
    job = run_job(home, SLOW_DRIVER, options=("--env", "SIMULATED_CUDA_INIT_SECONDS=3"))
    assert job.said(1, "drawn")[-1:] == job.said(0, "drawn")
    assert job.said(1, "drawn")[-1][1]
    assert len(job.said(1, "process")) == 1


NO_COMMUNICATOR = """
def in_atomic(call):
    with call.atomic():
        dist.all_reduce(torch.ones(1, device=GPU))

CALLERS = [
    lambda call: DistributedDataParallel(torch.nn.Linear(3, 3).to(GPU)),
    lambda call: dist.group.WORLD.allreduce([torch.ones(1, device=GPU)]),
    in_atomic,
]

@seamark.Wrapper()
def train(call: seamark.CallWrapper):
    if call.state.restarts:
        return say("seconds", time.time() - call.state_dict["failed"])
    torch.cuda.set_device(GPU)
    dist.init_process_group("nccl")
    if RANK == 3:
        wait_until(lambda: len(list(OUT.glob("waits *"))) == 3)
        time.sleep(1.0)
        call.state_dict["failed"] = time.time()
        raise ValueError("before the first collective")
    (OUT / f"waits {RANK}").touch()
    CALLERS[RANK](call)

train()
"""


@pytest.mark.gpus(4)
def test_ranks_that_wait_for_a_communicator_are_replaced_wherever_the_call_came_from(home: Path) -> None:
    job = run_job(home, NO_COMMUNICATOR, ranks=4)
    assert job.incidents[0]["failures"][0]["cause"]["text"].startswith("ValueError")
    # The next timeout that could end the wait comes after 90 s.
    assert job.said(3, "seconds")[0] < 60.0


HANG_IN_BACKWARD = """
import ctypes

class Waits(torch.autograd.Function):
    @staticmethod
    def forward(context, values):
        return values.clone()

    @staticmethod
    def backward(context, gradient):
        if sys.argv[1] == "computes":
            until = time.monotonic() + 6.0
            while time.monotonic() < until:
                sum(range(100)), str(until), [one * 2 for one in range(100)]
        else:
            # A simulated GPU lets the thread sleep, but a real driver spins.
            lock, libc = ctypes.c_int(), ctypes.CDLL(None)
            libc.pthread_spin_init(ctypes.byref(lock), 0), libc.pthread_spin_lock(ctypes.byref(lock))
            UNLOCK.append(lambda: libc.pthread_spin_unlock(ctypes.byref(lock)))
            libc.pthread_spin_lock(ctypes.byref(lock))
        return gradient

UNLOCK = []

@seamark.Wrapper(idle_timeout=3.0, abort=lambda state: [unlock() for unlock in UNLOCK] and None)
def train(call: seamark.CallWrapper):
    values = torch.ones(1, device=GPU, requires_grad=True)
    values.sum().backward()
    call.ping()
    if not call.state.restarts:
        Waits.apply(values).sum().backward()

train()
"""


@pytest.mark.parametrize(("backward", "causes"), [("spins", ["hang"]), ("computes", [])])
def test_a_backward_pass_that_spins_hangs_and_one_that_runs_python_does_not(
    backward: str, causes: list[str], home: Path
) -> None:
    job = run_job(home, HANG_IN_BACKWARD, backward, ranks=1)
    assert [incident["failures"][0]["cause"]["kind"] for incident in job.incidents] == causes


GRADIENTS_LEFT_OFF = """
@seamark.Wrapper()
def train(call: seamark.CallWrapper):
    say("gradients", torch.is_grad_enabled())
    if not call.state.restarts:
        torch.no_grad().__enter__()
        raise ValueError("as an interrupt that comes before the block is complete")

train()
"""


def test_a_restart_turns_gradients_on_again(home: Path) -> None:
    assert run_job(home, GRADIENTS_LEFT_OFF, ranks=1).said(0, "gradients") == [True, True]


STICKY_ERROR = """
broken = False

def build():
    model = torch.nn.Linear(2, 2).to(GPU)
    return {"model": model, "optimizer": torch.optim.AdamW(model.parameters())}

def call_cuda():
    if broken:
        raise RuntimeError("CUDA error: uncorrectable NVLink error detected during the execution")

@seamark.Wrapper()
def train(call: seamark.CallWrapper):
    global broken
    call_cuda()
    dist.init_process_group("nccl")
    live = call.live(build)
    say("continues", [live.step, os.getpid()])
    ddp = DistributedDataParallel(live.model)
    for step in live.steps(8):
        broken = broken or (step, RANK, call.state.restarts) == (4, 0, 0)
        call_cuda()
        ddp(torch.ones(2, device=GPU)).sum().backward()
        live.commit(live.optimizer.step, live.optimizer.zero_grad)

train()
"""


@pytest.mark.release
def test_after_a_hardware_error_one_process_is_replaced_and_no_step_is_lost(home: Path) -> None:
    job = run_job(home, STICKY_ERROR)
    for rank, processes in enumerate((2, 1)):
        steps, pids = zip(*job.said(rank, "continues"), strict=True)
        assert (steps, len(set(pids))) == ((0, 4), processes)


ONE_FAULT = """
if sys.argv[1] == "old":
    torch.cuda.nccl.version = lambda: (2, 21, 5)

@seamark.Wrapper()
def train(call: seamark.CallWrapper):
    torch.cuda.set_device(GPU)
    backends = [None if one == "default" else one for one in sys.argv[2:]]
    dist.init_process_group(backends[min(call.state.restarts, len(backends) - 1)])
    total = torch.ones(1, device=GPU)
    for _ in range(2):
        with call.atomic():
            dist.all_reduce(total)
        call.ping()
    say("total", total.item())
    if RANK == 1 and call.state.restarts < len(backends):
        raise ConnectionError(f"fault {call.state.restarts}")
    dist.all_reduce(total)
    return total.item()

say("process")
say("result", train())
"""


def test_each_name_of_the_backend_restarts_in_process(home: Path) -> None:
    names = ["default", "cpu:gloo,cuda:nccl", "nccl"]
    if hasattr(torch._C._distributed_c10d, "ProcessGroupNCCL2"):
        names += ["nccl2", "nccl-legacy", "nccl-lazy"]
    job = run_job(home, ONE_FAULT, "new", *names)
    assert job.said(0, "result") == [8.0]
    assert len(job.said(0, "process")) == len(job.said(1, "process")) == 1
    assert len(job.incidents) == len(names)


@pytest.mark.gpus(4)
def test_with_an_old_nccl_a_fault_costs_one_restart_of_all_processes(home: Path) -> None:
    job = run_job(home, ONE_FAULT, "old", "nccl", ranks=4, options=("--max-restarts", "1"))
    assert [job.said(rank, "result") for rank in range(4)] == [[64.0]] * 4
    assert [len(job.said(rank, "process")) for rank in range(4)] == [2] * 4
    assert "note: NCCL 2.21.5 is too old for restarts in process" in job.terminal


LEFT_GROUPS = """
class Last:
    def __del__(self, write=os.write, file=os.open(OUT / f"freed {RANK}", os.O_WRONLY | os.O_CREAT)):
        write(file, b"yes")

def use_groups():
    torch.cuda.set_device(GPU)
    dist.init_process_group("nccl")
    groups.append(dist.new_group())
    for group in (None, groups[-1]):
        dist.all_reduce(torch.ones(1, device=GPU), group=group)
    torch.cuda.synchronize()

@seamark.Wrapper()
def train(call: seamark.CallWrapper):
    use_groups()
    if (RANK, call.state.restarts) == (1, 0):
        raise ValueError("while the other rank is in a collective")
    dist.all_reduce(torch.ones(1, device=GPU), group=groups[-1])

groups, last = [], Last()
train() if sys.argv[1] == "aborted" else use_groups()
"""


@pytest.mark.parametrize("groups", ["aborted", "never destroyed"])
def test_a_worker_ends_with_the_groups_that_its_script_still_holds(home: Path, groups: str) -> None:
    run_job(home, LEFT_GROUPS, groups)
    assert [path.read_text() for path in home.rglob("freed *")] == ["yes", "yes"]
    assert not any("a destructor hangs" in path.read_text() for path in home.rglob("keeper.log"))
