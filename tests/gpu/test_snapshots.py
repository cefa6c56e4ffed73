"""Snapshots on GPUs: the copy runs beside the training, and a fault changes no bit."""

from __future__ import annotations

import ctypes
import itertools
import math
import subprocess
import sys
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest
import torch
from gpu_jobs import run_job
from torch.utils._python_dispatch import TorchDispatchMode

import seamark
from seamark._state import checksums
from seamark._state.checksums import content_of, matches, row_sums
from seamark._state.encoding import bytes_of, dense
from seamark._state.finite import Scan
from seamark._storage.memory import copying, slots
from seamark._torch.tensors import tensors_in
from support.copies import Copier
from support.one_rank import new_process
from support.proofs import SEED, size
from support.standalone import TORCH
from support.tracked_jobs import RANKS, digests, repeated_steps, reports, steps_for, train_plainly, train_tracked

JOBS = size([("fsdp", "pipeline")], [("fsdp",), ("pipeline",)])
"""The kinds that each job trains. In the short form they share one, because its start takes most of the time."""
FAULTS = size(3, 50)
"""For each kind. Three are one at any moment, one in a snapshot, and one in a restore."""
TIMEOUT = 240.0 + 30.0 * FAULTS
SAME_SUMS = {"CUBLAS_WORKSPACE_CONFIG": ":4096:8", "NCCL_ALGO": "Ring", "NCCL_PROTO": "Simple"}


@pytest.mark.release
@pytest.mark.proof
@pytest.mark.gpus(RANKS)
@pytest.mark.timeout(2 * TIMEOUT)
@pytest.mark.parametrize("kinds", JOBS, ids="-".join)
def test_kills_change_no_bit_and_repeat_at_most_one_step(
    kinds: tuple[str, ...], home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in SAME_SUMS.items():
        monkeypatch.setenv(name, value)
    training = (*kinds, "--device", "cuda", "--steps", steps_for(FAULTS))
    plain = train_plainly(home / "plain", *training, timeout=TIMEOUT)
    out, terminal = train_tracked(home, *training, "--faults", str(FAULTS), "--seed", str(SEED), timeout=TIMEOUT)
    for kind in kinds:
        kills, repeated = len(list(out.glob(f"fault_{kind}_*"))), repeated_steps(out, kind)
        overlapped = [share for rank in range(RANKS) for share in overlaps(out, rank, kind)]
        print(f"{kind}: {kills} kills, {sum(repeated)} finished steps repeated in all, {len(overlapped)} copies")
        assert digests(out, kind) == digests(plain, kind), f"{kind}\n{terminal}"
        assert kills == FAULTS
        assert max(repeated) <= 1, kind
        assert set(overlapped) == {3.0}, "the weights and Adam's two averages are copied on the side stream"
    assert "waits for each" not in terminal


def overlaps(out: Path, rank: int, kind: str) -> list[float]:
    """For each snapshot, what was copied beside the training, as a multiple of the weights."""
    steps = reports(out, rank, "begins", kind)
    # The first step of a process has no snapshot before it.
    return [step["overlapped"] for before, step in itertools.pairwise(steps) if before["pid"] == step["pid"]]


# --- checksums and copies, in this process ---------------------------------------------------------------------------


def awkward_tensors(device: str) -> list[torch.Tensor]:
    """They have odd sizes, offsets and strides, and the same bytes on each device."""
    noise = torch.randint(256, (3 << 20,), dtype=torch.uint8, generator=torch.Generator().manual_seed(0)).to(device)
    tensors = [noise[start : start + length] for start in (0, 1, 2) for length in (1, 4095, 4096, 4097, 2 << 20)]
    for dtype in (torch.bfloat16, torch.float32, torch.int64, torch.complex64, torch.float8_e4m3fn):
        tensors += [noise.view(dtype)[1:1028], noise.view(dtype)[3]]
    return [*tensors, noise[1:], noise[:999] > 99, noise.view(torch.int16)[:6000].view(60, 100).t(), noise[5::7]]


@contextmanager
def stopped_side_stream() -> Iterator[None]:
    """Within the block, the stream of the copies waits for a semaphore."""
    native, semaphore = ctypes.CDLL(None), ctypes.create_string_buffer(64)
    stream = copying._side_stream(torch.device("cuda", 0))
    native.sem_init(semaphore, 0, 0)
    assert native.cudaLaunchHostFunc(ctypes.c_void_p(stream.cuda_stream), native.sem_wait, semaphore) == 0
    try:
        yield
    finally:
        native.sem_post(semaphore)
        stream.synchronize()


@pytest.mark.release
def test_gpu_and_processor_compute_the_same_sums(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(checksums, "PIECE_BYTES", 1 << 20)
    on_gpu, on_processor = awkward_tensors("cuda"), awkward_tensors("cpu")
    assert [row_sums(tensor).tolist() for tensor in on_gpu] == [row_sums(tensor).tolist() for tensor in on_processor]


@pytest.mark.release
@pytest.mark.parametrize("kind", ["stable", "changing"])
def test_a_copy_has_the_bytes_and_checksums_of_its_tensors(kind: str, monkeypatch) -> None:
    monkeypatch.setattr(checksums, "PIECE_BYTES", 1 << 20)
    monkeypatch.setattr(slots, "PINNED_AT_ONCE", 3 << 19)
    tensors = awkward_tensors("cuda")
    copier = Copier(**{kind: [*tensors, torch.ones(0, device="cuda"), torch.ones(3)]})
    result = copier.begin().finish()
    assert (result.contents, result.changed) == (list(map(content_of, copier.tensors)), set())
    for number, tensor in enumerate(tensors):
        data = copier.data(number)
        assert torch.equal(data, bytes_of(dense(tensor)).cpu())
        assert matches(data, result.contents[number])
        data[-1] ^= 1
        assert not matches(data, result.contents[number])


@pytest.mark.release
@pytest.mark.parametrize("stores", [True, False])
def test_a_copy_finds_the_tensors_with_nan(stores) -> None:
    tensors = [torch.ones(5000, device="cuda") for _ in range(4)]
    tensors[1][77], tensors[2][4999] = math.nan, math.inf
    assert Copier(tensors[:2], tensors[2:], stores=stores).begin().finish().not_finite == {1, 2}


@contextmanager
def full_gpu() -> Iterator[None]:
    """Within the block, not even the smallest tensor fits on the GPU, on any stream."""
    torch.cuda.empty_cache()
    torch.cuda.set_per_process_memory_fraction(1e-9)
    fillers = []
    try:
        for stream in (torch.cuda.current_stream(), copying._side_stream(torch.device("cuda", 0))):
            for length in (2 << 20, 64 << 10, 512):
                with torch.cuda.stream(stream), suppress(torch.OutOfMemoryError):
                    while True:
                        fillers.append(torch.empty(length, dtype=torch.uint8, device="cuda"))
        yield
    finally:
        torch.cuda.set_per_process_memory_fraction(1.0)


@pytest.mark.parametrize("stores", [True, False])
def test_a_full_gpu_gives_the_same_snapshot_and_findings(stores, monkeypatch) -> None:
    told = []
    monkeypatch.setattr(copying, "tell_user", told.append)
    monkeypatch.setattr(checksums, "PIECE_BYTES", 1 << 20)
    tensors = [*awkward_tensors("cuda"), torch.ones(5000, device="cuda"), torch.full((9000,), math.inf, device="cuda")]
    usual, copier = (Copier(tensors[::2], tensors[1::2], stores=stores) for _ in range(2))
    expected = usual.begin().finish()
    with full_gpu():
        result = copier.begin().finish()
        assert result == expected
        assert [*map(content_of, copier.tensors)] == result.contents
        assert set(Scan(dict(enumerate(copier.tensors))).result()) == result.not_finite != set()
        for number, content in enumerate(result.contents if stores else ()):
            assert matches(copier.data(number), content)
    assert "too little free memory" in told[0]


def test_a_training_on_a_gpu_that_is_full_between_its_steps_resumes(tmp_path: Path) -> None:
    def train(steps: int, directory: Path | None) -> list[float]:
        new_process()
        torch.manual_seed(0)
        model = torch.nn.Linear(300, 300, device="cuda")
        optimizer = torch.optim.AdamW(model.parameters())
        state = directory and seamark.track(directory, save_every=0, model=model, optimizer=optimizer)
        with ExitStack() as between_steps:
            for step in state.steps(steps) if state else range(steps):
                between_steps.close()
                model(torch.full((2, 300), step + 1.0, device="cuda")).square().mean().backward()
                optimizer.step()
                optimizer.zero_grad()
                between_steps.enter_context(full_gpu())
        return model.bias.tolist()

    train(4, tmp_path)
    assert train(7, tmp_path) == train(7, None)


@pytest.mark.release
def test_the_training_goes_on_during_a_copy_and_only_the_update_waits() -> None:
    weight, buffer = torch.ones(5000, device="cuda"), torch.ones(7, device="cuda")
    copier = Copier([weight], [buffer])
    # CUDA loads a kernel at its first use, and may wait for all streams then.
    copier.begin().finish()
    weight.add_(1).sum().item()
    with stopped_side_stream():
        copy = copier.begin()
        assert buffer.add_(1).sum().item() == 14
        update = threading.Thread(target=lambda: (copy.before_update(), weight.add_(1)))
        update.start()
        update.join(0.2)
        assert update.is_alive()
    update.join()
    assert not copy.finish().changed
    assert [copier.data(number).view(torch.float32).tolist() for number in range(2)] == [[2.0] * 5000, [1.0] * 7]


@pytest.mark.release
@pytest.mark.parametrize(
    "write", [lambda data: data[4999:].add_(1), torch.neg_, lambda data: data[:4].copy_(data[:4].flip(0))]
)
def test_each_write_during_the_copy_is_found(write) -> None:
    weights = [torch.randn(5000, device="cuda") for _ in range(3)]
    copier = Copier(weights)
    copier.begin().finish()
    write(weights[1].data).cpu()
    with stopped_side_stream():
        copy = copier.begin()
        write(weights[1].data).cpu()
    assert copy.finish().changed == {1}


@pytest.mark.release
def test_memory_that_the_script_frees_is_not_reused_during_the_copy() -> None:
    weight = torch.ones(5000, device="cuda")
    copier = Copier([weight])
    expected = copier.begin().finish()
    with stopped_side_stream():
        copy, address = copier.begin(), weight.data_ptr()
        weight.untyped_storage().resize_(0)
        others = [torch.empty(5000, device="cuda") for _ in range(8)]
        assert address not in [other.data_ptr() for other in others]
    assert copy.finish() == expected


def test_a_copy_holds_neither_gradients_nor_dense_copies_on_the_gpu() -> None:
    weights = [torch.ones(8, 64, 32, 32, device="cuda").to(memory_format=torch.channels_last) for _ in range(4)]
    copier = Copier(weights, [torch.ones(1 << 18, device="cuda")])
    copier.begin().finish()
    before = torch.cuda.memory_allocated()
    copy = copier.begin()
    copier.tensors.pop()
    assert torch.cuda.memory_allocated() == before - (1 << 20)
    copy.finish()


class OnTheTrainingStream(TorchDispatchMode):
    """Counts the operators that launch work there, and the bytes that they read of some tensors."""

    def __init__(self, tensors):
        super().__init__()
        self._storages = {tensor.untyped_storage().data_ptr() for tensor in tensors}
        self.launches, self.read = Counter(), 0

    def __torch_dispatch__(self, operator, types, arguments=(), named=None):
        inputs = [tensor for tensor in tensors_in(arguments) if tensor.is_cuda]
        if operator is torch.ops.aten.record_stream.default:
            return None
        if inputs and not operator.is_view and torch.cuda.current_stream() == torch.cuda.default_stream():
            # A kernel of torch takes at least 64 tensors of a list.
            self.launches[operator.name()] += math.ceil(len(inputs) / 64)
            self.read += sum(found.nbytes for found in inputs if found.untyped_storage().data_ptr() in self._storages)
        return operator(*arguments, **(named or {}))


def test_the_training_stream_gets_few_launches_and_reads_the_state_once() -> None:
    """These are the tensors of 288 parameters with a fused AdamW."""
    tensors = [torch.ones(shape, device="cuda") for shape in [(16_384,)] * 864 + [()] * 288]
    copier = Copier(tensors, searched=864)
    copier.begin().finish()
    with OnTheTrainingStream(tensors) as counted:
        copy = copier.begin()
    copy.finish()
    print(f"{counted.launches.total()} launches: {counted.launches}")
    assert counted.launches.total() <= 50
    assert counted.read == sum(tensor.nbytes for tensor in tensors)


def test_a_refusal_to_pin_fails_no_kernel_of_the_script(monkeypatch) -> None:
    def twice(*arguments, original=slots._call_cuda):
        # CUDA refuses memory that is pinned already.
        refusal = original(*arguments) or original(*arguments)
        original(arguments[0], "cudaHostUnregister", arguments[2])
        return refusal

    with monkeypatch.context() as patch:
        patch.setattr(slots, "_call_cuda", twice)
        copier = Copier([torch.ones(5000, device="cuda")])
    (content,) = copier.begin().finish().contents
    assert matches(copier.data(0), content)


def test_snapshots_give_their_pins_back_before_the_script_lacks_any(memory, caplog, monkeypatch) -> None:
    """A mock of a driver that pins two and a half copies of the state."""
    pinned, limit = {}, 2.5 * 3 * 4 * 1300 * 1300

    def limited(gpu, function, address, *rest, original=slots._call_cuda):
        if function == "cudaHostUnregister":
            del pinned[address]
        elif sum(pinned.values()) + rest[0] > limit:
            return "out of memory"
        else:
            pinned[address] = rest[0]
        return original(gpu, function, address, *rest)

    monkeypatch.setattr(slots, "_call_cuda", limited)
    new_process()
    model = torch.nn.Linear(1300, 1300, bias=False).cuda()
    optimizer = torch.optim.AdamW(model.parameters())
    for step in (state := seamark.track(None, max_overhead=None, model=model, optimizer=optimizer)).steps(6):
        model(torch.ones(1300, device="cuda")).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        state._run.snapshots.last_vote()
        assert step < 1 or state._run.snapshots.confirmed_step == step
    assert not pinned
    assert caplog.text.count("leaves all pinned memory to the script") == 1


def test_a_copy_succeeds_without_pinned_memory_for_its_checksums(monkeypatch) -> None:
    def refuse(*_, **__):
        raise RuntimeError("CUDA error: out of memory")

    monkeypatch.setattr(copying._FromGpu, "_read", refuse)
    copier = Copier([torch.rand(5000, device="cuda")])
    (content,) = copier.begin().finish().contents
    assert matches(copier.data(0), content)


ON_THE_SECOND_GPU = """
import torch
from seamark._engine.step_clock import Stopwatch
from seamark._state.checksums import matches
from seamark._torch import gpu
from support.copies import Copier

copier = Copier([torch.ones(5000, device="cuda:1")])
watch, copy = Stopwatch(), copier.begin()
assert not gpu.is_capturing()
with watch.running():
    copy.before_update()
assert matches(copier.data(0), *copy.finish().contents)
gpu.synchronize()
assert watch.seconds() > 0
copier.slot.free()
assert gpu.devices() == [1]
"""


@pytest.mark.gpus(2)
def test_a_copy_makes_no_context_on_another_gpu() -> None:
    subprocess.run([sys.executable, "-c", ON_THE_SECOND_GPU], check=True, timeout=120, cwd=Path(__file__).parents[1])


# --- jobs ------------------------------------------------------------------------------------------------------------

CHANGES_A_WEIGHT = """
import ctypes
from seamark._storage.memory.copying import _side_stream

# The script never calls set_device, so its GPU is not the current one.
GPU = torch.device("cuda", torch.cuda.device_count() - 1)
native, semaphore = ctypes.CDLL(None), ctypes.create_string_buffer(64)
native.sem_init(semaphore, 0, 0)

def change(weight, optimizer):
    if sys.argv[1] == "one value":
        weight.data[7:8].add_(0.01)
    elif sys.argv[1] == "a reset":
        optimizer.state[weight]["exp_avg"].zero_()
        optimizer.state.clear()
    else:
        trained = weight.detach().clone()
        weight.data.zero_().tolist()
        native.sem_post(semaphore)
        _side_stream(GPU).synchronize()
        weight.data.copy_(trained)

def train(is_tracked):
    torch.manual_seed(0)
    model = torch.nn.Linear(64, 64, device=GPU)
    optimizer = torch.optim.AdamW(model.parameters())
    totals = {"loss": torch.zeros((), device=GPU), "steps": torch.zeros(())}
    steps = range(8)
    if is_tracked:
        # The write below must meet the copy of its step, so no snapshot may be left out.
        state = seamark.track(None, max_overhead=None, model=model, optimizer=optimizer, totals=totals)
        steps = state.steps(8)
    for step in steps:
        torch.cuda.set_sync_debug_mode("default")
        if step == 4:
            change(model.bias, optimizer)
            model.bias.tolist()
        if is_tracked:
            say("step", step)
            if step == 4:
                native.sem_post(semaphore)
            if step == int(sys.argv[2]) and not (OUT / "killed").exists():
                (OUT / "killed").touch()
                state._run.snapshots.last_vote()
                die()
        optimizer.zero_grad()
        loss = model(torch.randn(2, 64, device=GPU)).square().mean()
        loss.backward()
        optimizer.step()
        totals["loss"] += loss.detach()
        totals["steps"] += 1
        if step in (1, 2):
            # A snapshot must not let the host wait for the GPU. Only the first one does, to find equal tensors.
            torch.cuda.set_sync_debug_mode("error")
        if is_tracked and step == 3:
            # The next copy waits for the write.
            native.cudaLaunchHostFunc(ctypes.c_void_p(_side_stream(GPU).cuda_stream), native.sem_wait, semaphore)
    tensors = [model.bias, *optimizer.state[model.bias].values(), *totals.values()]
    say("result", [[str(tensor.device), tensor.tolist()] for tensor in tensors])

train(is_tracked=True)
train(is_tracked=False)
"""


CHANGES = size([("a swap", 4)], list(itertools.product(["one value", "a swap", "a reset"], [4, 7])))


@pytest.mark.release
@pytest.mark.proof
@pytest.mark.parametrize(("change", "killed_in"), CHANGES)
def test_a_change_during_the_copy_gives_the_plain_bits_on_the_same_gpu(change, killed_in, home: Path) -> None:
    job = run_job(home, CHANGES_A_WEIGHT, change, str(killed_in), ranks=1, options=("--max-restarts", "1"))
    tracked, plain = job.said(0, "result")
    assert tracked == plain
    assert [device[:4] for device, _ in tracked] == ["cuda", "cpu", "cuda", "cuda", "cuda", "cpu"]
    assert "changes weights or the state of an optimizer outside of optimizer.step()" in job.terminal
    assert job.said(0, "step")[killed_in + 1] == (3 if killed_in == 4 else 7)


TIMES_OUT = """
from datetime import timedelta
from seamark._storage.memory.slots import SnapshotSlot

# With this setting, the watchdog aborts the collective and lets the process live.
os.environ |= {"TORCH_NCCL_ASYNC_ERROR_HANDLING": "2", "TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC": "10"}
os.environ["TORCH_NCCL_DUMP_ON_TIMEOUT"] = "0"
torch.cuda.set_device(GPU)
dist.init_process_group("nccl")
dist.all_reduce(torch.ones(1, device=GPU))
is_first = not (OUT / "failed").exists()
dist.barrier()

def publish(slot, description, original=SnapshotSlot.publish):
    say("published", description.version.step)
    original(slot, description)
    (OUT / f"published_{RANK}_{description.version.step}").touch()

if is_first:
    SnapshotSlot.publish = publish
totals = {"sum": torch.zeros(4, device=GPU) if sys.argv[1] == "tensor" else 0.0}
# The test names the steps that are published, so no snapshot may be left out.
state = seamark.track(OUT / "saved", max_overhead=None, totals=totals)
try:
    for step in state.steps(4):
        ones = torch.ones(4, device=GPU)
        if is_first and step == 2 and RANK == 0:
            wait_until(lambda: len(list(OUT.glob("published_?_2"))) == 2)
            dist.distributed_c10d._set_pg_timeout(timedelta(seconds=0.2))
        if not is_first or step < 2 or (step, RANK) == (2, 0):
            dist.all_reduce(ones)
        totals["sum"] += ones if sys.argv[1] == "tensor" else ones[0].item()
except seamark._worker.stops.fence.InvalidStateError as error:
    say("refused", [str(error), [path.name for path in OUT.glob("saved/**/*.pt")]])
    (OUT / f"refused_{RANK}").touch()
    wait_until(lambda: len(list(OUT.glob("refused_*"))) == 2)
    (OUT / "failed").touch()
    die()
say("sum", torch.as_tensor(totals["sum"]).mean().item())
dist.destroy_process_group()
"""


@pytest.mark.gpus(2)
@pytest.mark.parametrize("value", ["tensor", "number"])
def test_nothing_is_kept_after_the_watchdog_aborts_a_collective(value: str, home: Path) -> None:
    job = run_job(home, TIMES_OUT, value, options=(*TORCH, "--max-restarts", "1"))
    assert job.said(0, "published") == [1, 2]
    for rank in range(2):
        ((error, files),) = job.said(rank, "refused")
        assert "step 4 is not saved: an NCCL collective has failed or timed out" in error
        assert files == []
        assert job.said(rank, "sum") == [8.0]
