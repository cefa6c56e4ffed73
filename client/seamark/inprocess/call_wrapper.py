"""`CallWrapper`, the handle that `seamark.Wrapper` passes to the training function."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from types import EllipsisType
from typing import TYPE_CHECKING, Any

from seamark._shared_state.state_dict import StateDict
from seamark._worker.calls.call import Call
from seamark.inprocess.state import State

if TYPE_CHECKING:
    from seamark.live.live import Live


class CallWrapper(Call):
    """A handle to the running call of a wrapped function, which exposes its iteration, rank and store.

    Attributes:
        iteration: rises with every restart; a job never uses a number twice.
        state: this rank's place in the iteration: rank, world size and so on.
        state_dict: a mapping of strings to plain data (64 kB of JSON) that all ranks share and that survives restarts:
            set ``call.state_dict["seen"] = n`` on any rank, and read ``call.state_dict["seen"]`` on all.
        store: a ``torch.distributed.Store`` for this iteration. ``init_process_group`` finds the same store without it.
    """

    iteration: int
    state: State
    state_dict: StateDict
    store: Any
    ping: Callable[[], None]
    """Reports progress; call it once per step. It takes under a microsecond and can't be called in a child process."""

    def live(
        self,
        build: Callable[[], Mapping[str, Any]],
        directory: str = "",
        *,
        every: int = 100,
        seed: int | EllipsisType | None = ...,
        max_overhead: float | None = 0.02,
        bad_steps: str | None = None,
    ) -> Live:
        """Returns training state that is recovered from the memory of the surviving ranks after a failure::

            live = call.live(build, "ckpt")
            for step in live.steps(1000):
                loss(live.model, step).backward()
                live.commit(live.optimizer.step, live.optimizer.zero_grad)

        Call this method after ``init_process_group`` and before wrapping the model, for example in DDP. Each call in a
        script creates a separate run.

        Args:
            build: a function that returns the stateful objects by name: ``{"model": model, "optimizer": optimizer}``.
                They may include dicts, lists and random number generators. It must not communicate, except to shard a
                model.
            directory: the directory for checkpoints, which are read when no host has the state in memory. If empty, no
                checkpoints are written.
            every: the number of steps between checkpoints.
            seed: the RNGs are reseeded at each step from this seed, the step and the rank, so that a repeated step
                gives the same result. Defaults to the script's seed, ``torch.initial_seed()`` on rank 0. If None, the
                RNGs continue as the script seeded them, and each rank saves its RNG state.
            max_overhead: the fraction of time that snapshots may take, as in `seamark.track`.
            bad_steps: "stop", "skip" or "off", as in `seamark.track`.
        """
        from seamark.live.live import Live

        return Live(self, build, directory, every=every, seed=seed, max_overhead=max_overhead, bad_steps=bad_steps)
