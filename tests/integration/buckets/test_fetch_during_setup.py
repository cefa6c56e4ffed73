"""A new host gets its state while the script sets up. The script waits there until the test lets it go on."""

import contextlib
import os
import re
from pathlib import Path

import psutil
import pytest

from seamark._storage.memory.slots import slots_in
from seamark._worker.host.host_memory import HostMemory
from support.container import Container, can_mock_containers
from support.host_memories import holders, memory_file, whole_steps
from support.machines import can_have_machines
from support.requirements import require
from support.spot_machines import HOSTS, Machine, as_host, job_of_two_hosts, result_in, run_under_torchrun, vanish
from support.standalone import descendants_of

pytestmark = pytest.mark.timeout(600)

RANK_BYTES = 24 << 20
SCRIPT = f"""\
import hashlib, os, time
print("SETUP", flush=True)
while os.path.exists(__file__ + ".gate"):
    time.sleep(0.05)
import torch
import torch.distributed as dist

dist.init_process_group("gloo")
torch.manual_seed(dist.get_rank())
model = torch.nn.Linear(4, 1)
model.shards = torch.nn.ParameterList(torch.rand(1 << 20) for _ in range({RANK_BYTES >> 22}))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
for step in range(1, 1001):
    optimizer.zero_grad()
    model(torch.randn(4, 4)).square().mean().backward()
    with torch.no_grad():
        for shard in model.shards:
            shard[step] += 1
    dist.barrier()
    optimizer.step()
    print(f"STEP {{step}} of {{os.getpid()}}", flush=True)
    time.sleep(0.2 * os.path.exists(os.environ.get("NODE_HOLD", "")))
digest = hashlib.md5(b"".join(each.detach().numpy().tobytes() for each in model.parameters())).hexdigest()
dist.all_gather_object(digests := [None, None], digest)
print("RESULT", hashlib.md5(repr(digests).encode()).hexdigest(), flush=True)
dist.destroy_process_group()
"""


@pytest.fixture(scope="module")
def expected(tmp_path_factory):
    place = tmp_path_factory.mktemp("plain")
    (place / "train.py").write_text(SCRIPT)
    with pytest.MonkeyPatch.context() as patches:
        patches.setenv("OMP_NUM_THREADS", "1")
        patches.setenv("GLOO_SOCKET_IFNAME", "lo")
        yield result_in(run_under_torchrun(place, place / "train.py"))


@pytest.fixture
def script(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    return tmp_path / "train.py"


@pytest.fixture
def gate(script):
    return Path(f"{script}.gate")


def caches_of(machine):
    """Returns the paths by which the processes of a machine hold caches of prefetched tensors."""
    found = []
    for process in descendants_of(str(machine.home)):
        with contextlib.suppress(OSError):
            paths = Path(f"/proc/{process.pid}/fd").iterdir()
            found += [path for path in paths if os.readlink(path).startswith("/memfd:seamark-prefetch")]
    return found


def wait_for_tensors(machine, size):
    """Waits until a machine has prefetched about ``size`` bytes and marked them all. Returns the cache's path."""

    def full_cache():
        for path in caches_of(machine):
            with path.open("rb") as file:
                marks = file.read(64).rstrip(b"\0")
            status = path.stat()
            if size <= status.st_size <= 512 * status.st_blocks and all(marks):
                return path
        return None

    return machine.wait(full_cache)


def stop_after_some_steps(location, script, *options):
    with Machine(location, *options, script=(script,), every=None) as machine:
        machine.train(5)
        machine.preempt()
        return machine.steps()[-1]


def check_resume(machine, expected, after):
    assert machine.finish() == expected
    assert machine.steps()[0] >= after
    assert "warning" not in machine.text


@pytest.mark.long
def test_a_replacement_gets_its_state_from_the_memory_of_a_neighbour(tmp_path, bucket, script, gate, expected):
    refusal = can_have_machines()
    require(not refusal, refusal)
    job = job_of_two_hosts()

    def boot(host):
        return Machine(bucket, script=(script,), every=None, **as_host(host, job, tmp_path))

    def worker_of(machine):
        return int(re.findall(r"STEP \d+ of (\d+)", machine.text)[-1])

    with contextlib.ExitStack() as stack:
        survivor, lost = (stack.enter_context(boot(host)) for host in HOSTS)
        survivor.train(2)
        keeper = psutil.Process(worker_of(survivor)).ppid()
        survivor.wait(lambda: len(whole_steps(keeper)) > 1)
        gate.touch()
        vanish(str(lost.home))
        new = stack.enter_context(boot(1))
        cache = os.readlink(wait_for_tensors(new, RANK_BYTES))
        step = whole_steps(keeper)[0]
        with memory_file(keeper).open("r+b") as file:
            for slot in slots_in(HostMemory(file.fileno()).within("0"))[1]:
                if slot.description:
                    slot.data(0, slot.description.size).zero_()
        gate.unlink()
        new.train(2)
        assert new.steps()[0] == step + 1, survivor.text
        new.wait(lambda: not {process.pid for process in descendants_of(str(new.home))} & holders(cache))
        (new.home / "hold").unlink()
        assert survivor.finish() == expected
        assert new.job.wait(90) == 0, new.text


def test_a_new_job_downloads_no_chunk_after_its_setup(bucket, s3, script, gate, expected):
    step = stop_after_some_steps(bucket, script)
    gate.touch()
    with Machine(bucket, script=(script,), every=None) as machine:
        wait_for_tensors(machine, 2 * RANK_BYTES)
        s3.fault = lambda method, path: 403 if is_read_of_chunk(method, path) else None
        gate.unlink()
        check_resume(machine, expected, after=step)


def is_read_of_chunk(method, path):
    return method == "GET" and re.search(r"/loop-1/chunks/.*/\d{6}$", path) is not None


@pytest.mark.long
def test_a_prefetch_that_is_cut_off_leaves_the_rest_to_the_restore(bucket, s3, script, gate, expected):
    step = stop_after_some_steps(bucket, script)
    gate.touch()
    refused = []

    def refuse_last_chunks(method, path):
        if is_read_of_chunk(method, path) and not path.endswith("000000"):
            refused.append(path)
            return 403
        return None

    s3.fault = refuse_last_chunks
    with Machine(bucket, script=(script,), every=None) as machine:
        machine.wait(lambda: len({os.path.dirname(path) for path in refused}) == 2)
        s3.fault = lambda method, path: None
        gate.unlink()
        check_resume(machine, expected, after=step)


@pytest.mark.long
def test_a_new_job_reads_no_tensor_in_a_directory_after_its_setup(tmp_path, script, gate, expected):
    step = stop_after_some_steps(tmp_path / "saves", script)
    gate.touch()
    with Machine(tmp_path / "saves", script=(script,), every=None) as machine:
        wait_for_tensors(machine, 2 * RANK_BYTES)
        for path in tmp_path.glob("saves/*/loop-1/*/rank-*.share"):
            with path.open("r+b") as file:
                file.write(bytes(RANK_BYTES))
        gate.unlink()
        check_resume(machine, expected, after=step)


@pytest.mark.long
def test_the_prefetched_tensors_give_way_to_a_setup_that_needs_the_memory(tmp_path, script, gate, expected):
    require(can_mock_containers(), "needs root")
    step = stop_after_some_steps(tmp_path / "saves", script)
    gate.touch()
    with (
        Container() as container,
        Machine(tmp_path / "saves", script=(script,), every=None, prefix=container.prefix) as machine,
    ):
        wait_for_tensors(machine, 2 * RANK_BYTES)
        container.limit_to(3 * RANK_BYTES)
        machine.wait(lambda: not caches_of(machine))
        container.limit_to(4 << 30)
        gate.unlink()
        check_resume(machine, expected, after=step)
        assert container.kills == 0
