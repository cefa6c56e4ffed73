"""What is decided for GPUs, as far as it needs none: settings, patience, and who may commit."""

from __future__ import annotations

import os
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace

import pytest

torch = pytest.importorskip("torch")

from seamark.hangs import stillness as clock  # noqa: E402
from seamark.hangs.stillness import Stillness  # noqa: E402
from seamark.inprocess import nccl  # noqa: E402
from seamark.replicas.gpu import finish_kernels  # noqa: E402
from seamark.replicas.process_group import ReconfigurableGroup  # noqa: E402
from seamark.store import counters  # noqa: E402


def test_settings_for_nccl_never_go_before_the_users_own(tmp_path: Path) -> None:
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


def test_what_a_watchdog_has_left_in_the_store_does_not_reach_the_next_iteration() -> None:
    store = torch.distributed.TCPStore("127.0.0.1", 0, is_master=True, timeout=timedelta(seconds=20))
    store.set(nccl.DUMP_KEY, "0")
    counters.announce(store, iteration=1, restarts=1, ranks=2)
    assert not store.check([nccl.DUMP_KEY])
    store.set(nccl.DUMP_KEY, "0")
    counters.forget_before(store, 1)
    assert not store.check([nccl.DUMP_KEY])


@pytest.mark.parametrize(
    ("uses_gpu", "in_collective", "answers", "blocked_after"),
    [
        (False, True, False, clock.STUCK_AFTER),
        (True, False, False, clock.GPU_STUCK_AFTER),
        (True, True, True, None),
    ],
)
def test_how_long_a_thread_may_stay(
    monkeypatch: pytest.MonkeyPatch, uses_gpu: bool, in_collective: bool, answers: bool, blocked_after: float | None
) -> None:
    now = [100.0]
    monkeypatch.setattr(clock, "time", SimpleNamespace(monotonic=lambda: now[0]))
    # Whether it sleeps is another test's subject (test_stillness.py).
    monkeypatch.setattr(Stillness, "lasted", lambda self, handled: 0.0 if answers else now[0] - 100.0)
    stillness = Stillness(os.getpid())
    found = None
    for look in range(200):
        if stillness.is_blocked(look if answers else 0, uses_gpu=uses_gpu, in_collective=in_collective):
            found = now[0] - 100.0
            break
        now[0] += 0.1
    assert found == (None if blocked_after is None else pytest.approx(blocked_after, abs=0.11))


def test_a_busy_thread_in_a_collective_that_was_given_up_is_blocked_on_a_gpu_alone(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    now = [100.0]
    monkeypatch.setattr(clock, "time", SimpleNamespace(monotonic=lambda: now[0]))
    monkeypatch.setattr(Stillness, "lasted", lambda self, handled: 0.0)
    on_gpu, on_cpu, outside = (Stillness(os.getpid()) for _ in range(3))
    for _ in range(2):
        found = [
            on_gpu.is_blocked(0, uses_gpu=True, in_collective=True),
            on_cpu.is_blocked(0, uses_gpu=False, in_collective=True),
            outside.is_blocked(0, uses_gpu=True, in_collective=False),
        ]
        now[0] += clock.GPU_STUCK_AFTER
    assert found == [True, False, False]


class Event:
    """Of a GPU that finishes once its group is aborted."""

    group: ReconfigurableGroup

    def record(self) -> None:
        pass

    def query(self) -> bool:
        return self.group.size == 0


def test_a_step_whose_group_was_aborted_before_the_gpu_had_finished_is_not_committed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    group = ReconfigurableGroup("gloo")
    finish_kernels(group, 0.01)
    group.backend, group._size = "nccl", 2
    Event.group = group
    monkeypatch.setattr(torch.cuda, "is_initialized", lambda: True)
    monkeypatch.setattr(torch.cuda, "Event", Event)
    with pytest.raises(RuntimeError, match="aborted before the GPU had finished"):
        finish_kernels(group, 0.01)
