"""Without the wrapper, a deadlock on GPUs is restarted quickly, and a rank that waits elsewhere is not."""

import pytest
from gpu_jobs import run_job

pytestmark = [pytest.mark.gpus(2), pytest.mark.timeout(900)]

SCRIPT = """
import ctypes

def sample_metrics():
    while not time.sleep(0.5):
        sum(range(100_000))

lock = ctypes.pointer(ctypes.c_int())  # the native thread uses it until the process ends

def poll_like_a_proxy():
    libc = ctypes.CDLL(None)
    libc.pthread_spin_init(lock, 0), libc.pthread_spin_lock(lock)
    libc.pthread_create(ctypes.pointer(ctypes.c_ulong()), None, libc.pthread_spin_lock, lock)

threading.Thread(target=sample_metrics, daemon=True).start()
torch.cuda.set_device(GPU)
dist.init_process_group("nccl", device_id=GPU)
other = dist.new_group()
dist.all_reduce(torch.ones(1, device=GPU), group=other)
torch.manual_seed(0)
model = DistributedDataParallel(torch.nn.Linear(2, 1).to(GPU))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
what = sys.argv[1] if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0" else ""
for step in seamark.track(None, model=model, optimizer=optimizer).steps(12):
    if step == 8 and what:
        poll_like_a_proxy()
        if RANK == 1 and what == "sleeps":
            time.sleep(20)
        elif RANK == 1:
            dist.all_reduce(torch.ones(1, device=GPU), group=other)
            torch.cuda.synchronize()
    optimizer.zero_grad()
    loss = model(torch.ones(2, device=GPU)).square().sum()
    loss.backward()
    optimizer.step()
    torch.cuda.synchronize() if what == "synchronize" else loss.item()
    time.sleep(0.2)
say("weights", model.module.weight.tolist())
dist.destroy_process_group()
"""
SHORT = ("--env", "SEAMARK_DEADLOCK_TIMEOUT=6")


@pytest.mark.parametrize("wait", ["synchronize", "item"])
def test_mismatched_collectives_are_restarted_beside_a_spinning_thread_and_a_logger(home, wait):
    job = run_job(home, SCRIPT, wait, options=SHORT)
    assert len(job.incidents) == 1
    assert "in a collective or for" in job.incidents[0]["failures"][0]["cause"]["text"]
    assert job.said(0, "weights") == job.said(1, "weights") != []


@pytest.mark.release
def test_a_rank_that_waits_elsewhere_is_named_while_the_others_wait_for_their_gpus(home):
    job = run_job(home, SCRIPT, "sleeps", options=SHORT)
    assert job.incidents == []
    assert "rank 1 waits at" in job.terminal
