"""The rules for GPUs that can be tested without one: NCCL's settings and versions, and timeouts."""

from __future__ import annotations

import os
import subprocess
import sys
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace

import pytest

torch = pytest.importorskip("torch")

from seamark._shared_state import counters  # noqa: E402
from seamark._torch import nccl  # noqa: E402
from seamark._worker.hangs import native_block  # noqa: E402
from seamark._worker.hangs.native_block import NativeBlock  # noqa: E402


def test_nccl_defaults_never_override_the_settings_of_the_user(tmp_path: Path) -> None:
    home = {"HOME": str(tmp_path)}
    assert nccl.settings(home) == nccl.SETTINGS
    said = {"NCCL_ASYNC_ERROR_HANDLING": "1", "TORCH_NCCL_DUMP_ON_TIMEOUT": "1"}
    assert nccl.settings(home | said).keys() == {
        "TORCH_NCCL_RETHROW_CUDA_ERRORS",
        "NCCL_NVLS_ENABLE",
        "NCCL_SET_THREAD_NAME",
    }, "whoever wants dumps has the time for them, too"
    (tmp_path / ".nccl.conf").write_text("# theirs\nNCCL_NVLS_ENABLE = 1\n")
    assert "NCCL_NVLS_ENABLE" not in nccl.settings(home)


def test_the_dump_key_of_the_nccl_watchdog_is_deleted_before_the_next_iteration() -> None:
    store = torch.distributed.TCPStore("127.0.0.1", 0, is_master=True, timeout=timedelta(seconds=20))
    store.set(nccl.DUMP_KEY, "0")
    counters.announce(store, iteration=1, restarts=1, ranks=2)
    assert not store.check([nccl.DUMP_KEY])
    store.set(nccl.DUMP_KEY, "0")
    counters.forget_before(store, 1)
    assert not store.check([nccl.DUMP_KEY])


@pytest.mark.parametrize(("own", "expected"), [({}, "0"), ({"TORCH_NCCL_ASYNC_ERROR_HANDLING": "1"}, "1")])
def test_the_nccl_error_handling_of_torchrun_is_overridden_unless_the_user_set_it(
    own: dict[str, str], expected: str, tmp_path: Path
) -> None:
    script = tmp_path / "script.py"
    script.write_text(
        "import os\n"
        "from seamark._torch import nccl\n"
        "print('handling', (os.environ | nccl.settings(os.environ))['TORCH_NCCL_ASYNC_ERROR_HANDLING'])"
    )
    command = [sys.executable, "-m", "torch.distributed.run", "--standalone", str(script)]
    env = os.environ | own | {"TMPDIR": str(tmp_path)}
    done = subprocess.run(command, env=env, capture_output=True, text=True, check=True)
    assert done.stdout == f"handling {expected}\n"


def test_under_seamark_run_the_nccl_error_handling_of_the_user_is_kept(tmp_path: Path) -> None:
    env = {"HOME": str(tmp_path), "TORCHELASTIC_RUN_ID": "job", "SEAMARK_ADDRESS": "ipc://agent"}
    assert "TORCH_NCCL_ASYNC_ERROR_HANDLING" not in nccl.settings(env | {"TORCH_NCCL_ASYNC_ERROR_HANDLING": "1"})


def test_an_old_nccl_is_named() -> None:
    assert nccl.why_too_old((2, 25, 1)).startswith("NCCL 2.25.1 is too old for restarts in process, which need 2.26.2")
    assert nccl.why_too_old((2, 26, 2)) == nccl.why_too_old((3, 0, 0)) == nccl.why_too_old() == ""


@pytest.mark.parametrize(
    ("uses_gpu", "uses_nccl", "thread", "blocked_after"),
    [
        (False, False, "sleeps", native_block.STUCK_AFTER),
        (True, False, "sleeps", native_block.GPU_STUCK_AFTER),
        (True, True, "sleeps", native_block.GPU_STUCK_AFTER),
        (True, True, "spins", native_block.GPU_STUCK_AFTER),
        (True, False, "spins", None),
        (True, True, "answers", None),
        (True, True, "takes memory", None),
        (True, True, "waits for a disk", None),
        (True, True, "waits for Python in the backward pass", None),
    ],
)
def test_the_time_until_a_thread_counts_as_blocked_depends_on_its_activity_and_the_gpu(
    monkeypatch: pytest.MonkeyPatch, uses_gpu: bool, uses_nccl: bool, thread: str, blocked_after: float | None
) -> None:
    look = 0
    monkeypatch.setattr(native_block, "time", SimpleNamespace(monotonic=lambda: look / 10))
    # Whether it sleeps is another test's subject (test_native_block.py).
    monkeypatch.setattr(NativeBlock, "lasted", lambda self, handled: look / 10 if thread == "sleeps" else 0.0)
    state = "D" if thread == "waits for a disk" else "R"
    monkeypatch.setattr(NativeBlock, "_fields", lambda self: [state, *[str(look * (thread == "takes memory"))] * 12])
    monkeypatch.setattr(native_block, "places_in_backward", lambda: {look * ("backward" in thread)})
    watch = NativeBlock(os.getpid())
    found = None
    for look in range(200):
        if watch.is_blocked(look * (thread == "answers"), uses_gpu=uses_gpu, uses_nccl=uses_nccl):
            found = look / 10
            break
    assert found == blocked_after
