"""The trainings of `local_disk.py`: ``train_local_disk.py SYSTEM PLAN`` reports each step, and the bits at the end.

For Seamark it is the plain loop, under ``--auto-resume``.
"""

from __future__ import annotations

import hashlib
import json
import os
import shutil
import signal
import sys
import time
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import torch
import torch.distributed as dist
import torch.nn.functional as F  # noqa: N812
from torch import nn
from torch.utils.checkpoint import checkpoint

CHECKPOINTS = Path("ckpt")
TENSORS = 300

system, plan = sys.argv[1], SimpleNamespace(**json.loads(sys.argv[2]))
on_gpus = hasattr(plan, "layers")
torch.set_num_threads(1)
if on_gpus:
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    # The final bits of all runs are compared.
    os.environ["CUBLAS_WORKSPACE_CONFIG"] = ":4096:8"
    torch.use_deterministic_algorithms(True)
    torch.utils.deterministic.fill_uninitialized_memory = False
dist.init_process_group("nccl" if on_gpus else "gloo")
torch.manual_seed(0)
rank, ranks = dist.get_rank(), dist.get_world_size()


def normalized(x: torch.Tensor) -> torch.Tensor:
    """Simulated GPUs lack the backward pass of torch's own ``rms_norm``."""
    return x * torch.rsqrt(x.square().mean(-1, keepdim=True) + 1e-6)


class Layer(nn.Module):
    """One of a transformer. It keeps only its input for the backward pass, as is usual where a model fills the GPUs."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.attend, self.mix = nn.Linear(width, 3 * width, bias=False), nn.Linear(width, width, bias=False)
        self.up, self.down = nn.Linear(width, 4 * width, bias=False), nn.Linear(4 * width, width, bias=False)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return checkpoint(self._compute, x, use_reentrant=False)

    def _compute(self, x: torch.Tensor) -> torch.Tensor:
        heads = self.attend(normalized(x)).unflatten(-1, (3, -1, 64)).permute(2, 0, 3, 1, 4)
        x = x + self.mix(F.scaled_dot_product_attention(*heads, is_causal=True).transpose(1, 2).flatten(2))
        return x + self.down(F.gelu(self.up(normalized(x))))


class OnGpus:
    """A transformer of any size learns random numbers, with FSDP2 and AdamW."""

    def __init__(self) -> None:
        from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

        self._dtype = getattr(torch, plan.dtype)
        precision = MixedPrecisionPolicy(param_dtype=self._dtype, reduce_dtype=torch.float32)
        sharding = {"mesh": dist.init_device_mesh("cuda", (ranks,)), "mp_policy": precision}
        self.model = nn.Sequential()
        # Each layer is sharded before the next is made, because the whole model does not fit on one GPU.
        for _ in range(plan.layers):
            with torch.device("cuda"):
                self.model.append(Layer(plan.width))
            fully_shard(self.model[-1], **sharding)
        fully_shard(self.model, **sharding)
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=1e-5, fused=True)
        # A step is reported when its kernels have ended. Copies on other streams may go on.
        self.optimizer.register_step_post_hook(lambda *_: torch.cuda.current_stream().synchronize())

    def compute(self, step: int) -> float:
        """Makes the gradients. Returns the same for each step, so that all which slows a GPU counts as a cost."""
        numbers = torch.Generator("cuda").manual_seed(step * ranks + rank)
        inputs = torch.randn(1, plan.tokens, plan.width, generator=numbers, device="cuda", dtype=self._dtype)
        loss = self.model(inputs).float().square().mean()
        fail_if_planned(step)
        loss.backward()
        return 1.0


class LargeState:
    """Sleeps as if a GPU worked. Each rank has a state of its own."""

    def __init__(self) -> None:
        # After a kill it begins with other values, so the final bits are right only if each byte was restored.
        first = ranks * (earlier_faults() + getattr(plan, "earlier_faults", 0)) + rank
        shape = (plan.megabytes * 2**18 // TENSORS,)
        self._large = nn.ParameterList(torch.full(shape, first + index / TENSORS) for index in range(TENSORS))
        self.model = nn.Linear(4, 1)
        self.model.large = self._large
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.01)

    def compute(self, step: int) -> float:
        """Makes the gradients. Returns the time asleep."""
        self.model(torch.full((4,), 1.0 + rank)).sum().backward()
        # Each tensor changes between two saves. To change all in each step would take 10 ms, and add noise.
        with torch.no_grad():
            for index in range(step % plan.interval, TENSORS, plan.interval):
                self._large[index][0] += 1
        sleep = plan.sleep if step in range(*getattr(plan, "sleeps_in", [plan.steps])) else 0.0
        time.sleep(sleep / 2)
        fail_if_planned(step)
        time.sleep(sleep / 2)
        dist.barrier()
        return sleep


def earlier_faults() -> int:
    return len(list(Path().glob("failed-*")))


def fail_if_planned(step: int) -> None:
    """The last rank is the victim. For a preemption or a lost host, the benchmark acts when it sees the mark."""
    if system == "nothing" or str(step) not in plan.faults or (mark := Path(f"failed-{step}")).exists():
        return
    kind = plan.faults[str(step)]
    if system == "dcp" and kind != "preemption":
        # torchrun ends the other ranks with SIGTERM, and they can't save without the victim.
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
    if kind == "deadlock":
        timeout = None if system == "seamark" else timedelta(seconds=plan.timeout)
        groups = [dist.new_group(timeout=timeout) for _ in range(2)]
    dist.barrier()
    if rank == ranks - 1:
        # Unlike touch(), this is no output that --auto-resume would hide from the next set-up.
        os.mknod(mark)
        if kind == "kill":
            os.kill(os.getpid(), signal.SIGKILL)
    if kind == "preemption":
        # Meanwhile all ranks get the signal, so that a peer needs no collective to agree on it.
        time.sleep(0.5)
    elif kind == "deadlock":
        dist.all_reduce(torch.ones(1), group=groups[rank == ranks - 1])
    elif rank == ranks - 1:
        time.sleep(3600)
    elif kind == "hang" and system != "seamark":
        dist.monitored_barrier(timeout=timedelta(seconds=plan.timeout))


def with_dcp() -> Iterator[int]:
    import torch.distributed.checkpoint as dcp
    from torch.distributed.checkpoint.staging import DefaultStager, StagingOptions
    from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict

    def state() -> dict[str, Any]:
        if on_gpus:
            return dict(zip(("model_state_dict", "optim_state_dict"), get_state_dict(model, optimizer), strict=True))
        # dcp takes plain tensors of the same name for replicas, and would save only one rank's. This SGD has no state.
        return {f"rank{rank}": model.state_dict()}

    def complete() -> list[int]:
        return sorted(int(path.parent.name) for path in CHECKPOINTS.glob("*/.metadata"))

    def remove_old(_: object) -> None:
        for old in complete()[:-2] if rank == 0 else ():
            shutil.rmtree(CHECKPOINTS / str(old), ignore_errors=True)

    sigterms = []
    signal.signal(signal.SIGTERM, lambda number, _: sigterms.append(number))
    group, saving = dist.new_group(backend="gloo"), None
    # A stager that is kept uses its memory again. Each of its options needs a GPU or another process.
    with_gpus = {"use_pinned_memory": on_gpus, "use_non_blocking_copy": on_gpus}
    stager = DefaultStager(StagingOptions(use_shared_memory=False, use_async_staging=False, **with_gpus))
    if first := max(complete(), default=0):
        dcp.load(saved := state(), checkpoint_id=CHECKPOINTS / str(first))
        if on_gpus:
            set_state_dict(model, optimizer, **saved)
    for step in range(first, plan.steps):
        if step > first and step % plan.interval == 0:
            if saving is not None:
                if not saving.done():
                    report(waits_before=step)
                saving.result()
            place = CHECKPOINTS / str(step)
            saving = dcp.async_save(state(), checkpoint_id=place, process_group=group, async_stager=stager)
            saving.add_done_callback(remove_old)
        yield step
        if sigterms:
            if saving is not None:
                saving.result()
            dcp.save(state(), checkpoint_id=CHECKPOINTS / str(step + 1), process_group=group)
            sys.exit(128 + signal.SIGTERM)
    if saving is not None:
        saving.result()


def with_lm_resiliency() -> Iterator[int]:
    from lm_resiliency import InMemoryCkptConfig, enable_resiliency

    # It needs no regular writes for a kill: the surviving rank then writes its own state and its copy of the other's.
    config = InMemoryCkptConfig(disk_flush_interval=0, disk_folder=str(CHECKPOINTS), run_id="run", pin_memory=False)
    # Without groups, it would make one with NCCL.
    on_cpu = {"device": torch.device("cpu"), "group": dist.group.WORLD, "nccl_group": dist.group.WORLD}
    handle = enable_resiliency(
        model, optimizer, interval=plan.interval, enable_detection=False, checkpoint=config, **on_cpu
    )
    yield from range(handle.step_count, plan.steps)
    handle.close()


def with_torch_save() -> Iterator[int]:
    def complete() -> list[int]:
        steps = [int(path.parent.name) for path in CHECKPOINTS.glob("*/*.pt")]
        return sorted({step for step in steps if steps.count(step) == ranks})

    if first := max(complete(), default=0):
        saved = torch.load(CHECKPOINTS / f"{first}/{rank}.pt")
        model.load_state_dict(saved["model"])
        optimizer.load_state_dict(saved["optimizer"])
        del saved
    for step in range(first, plan.steps):
        if step > first and step % plan.interval == 0:
            (place := CHECKPOINTS / str(step)).mkdir(parents=True, exist_ok=True)
            torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict()}, place / f"{rank}.tmp")
            (place / f"{rank}.tmp").rename(place / f"{rank}.pt")
            for old in complete()[:-2]:
                (CHECKPOINTS / f"{old}/{rank}.pt").unlink(missing_ok=True)
        yield step


def watch_snapshots() -> None:
    """Reports each of Seamark's snapshots, and delays the first job's by ``plan.slow_snapshot`` seconds.

    That applies in the first ``plan.slow_steps``. Seamark takes a snapshot in each step until they have cost 2 s, and
    then chooses an interval by the cost of the latest three.
    """
    slow_steps = range(1, 0 if earlier_faults() else plan.slow_steps)
    delayed = set()

    def on_snapshot(*_: object) -> None:
        # Seamark may read the state twice for a snapshot, and reads it in the first step without taking one.
        if (latest := globals().get("step", -1)) in slow_steps and latest not in delayed:
            delayed.add(latest)
            time.sleep(plan.slow_snapshot)
        report(snapshot=True)

    optimizer.register_state_dict_pre_hook(on_snapshot)


def wait_for_other_jobs() -> None:
    """Waits for the ranks of all jobs that measure the floor, whose imports would disturb this one."""
    os.mknod(f"../ready-{os.getpid()}")
    while len(list(Path("..").glob("ready-*"))) < plan.sharing["ranks"]:
        time.sleep(0.5)


def bits() -> str:
    """A digest of this rank's weights and of the optimizer's state."""
    digest = hashlib.sha256()
    for weights in model.parameters():
        for tensor in (weights, *(value for _, value in sorted(optimizer.state.get(weights, {}).items()))):
            digest.update((tensor.to_local() if hasattr(tensor, "to_local") else tensor).detach().cpu().numpy())
    return digest.hexdigest()


def report(**fields: object) -> None:
    line = {"pid": os.getpid(), "at": time.monotonic(), "cpu": (time.thread_time(), time.process_time()), **fields}
    os.write(REPORTS, json.dumps(line).encode() + b"\n")


# --auto-resume does not take such a file for a log, and leaves the repeated steps in it.
REPORTS = os.open(f"{os.environ['BENCHMARK_REPORTS']}/{rank}.jsonl", os.O_WRONLY | os.O_APPEND | os.O_CREAT)
workload = OnGpus() if on_gpus else LargeState()
model, optimizer = workload.model, workload.optimizer
if system == "seamark" and hasattr(plan, "slow_snapshot"):
    watch_snapshots()
if hasattr(plan, "sharing"):
    wait_for_other_jobs()
loops = {"dcp": with_dcp, "lm-resiliency": with_lm_resiliency, "torch.save": with_torch_save}
for step in loops[system]() if system in loops else range(plan.steps):
    if hasattr(plan, "sharing") and step == plan.sharing["from"]:
        os.sched_setaffinity(0, {plan.sharing["core"]})
    work = workload.compute(step)
    optimizer.step()
    optimizer.zero_grad()
    report(step=step, work=work)
report(bits=bits(), gpu_bytes=torch.cuda.max_memory_allocated() if on_gpus else 0)
dist.barrier()
dist.destroy_process_group()
