"""What a wrapped function receives."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from types import EllipsisType
from typing import TYPE_CHECKING, Any

from seamark._worker.call import Call
from seamark.inprocess.state import State
from seamark.store.state_dict import StateDict

if TYPE_CHECKING:
    from seamark.live.live import Live


class CallWrapper(Call):
    """The handle of a running call: its iteration, its place in the job, its store.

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
    """Call it once per step, to report progress. It takes less than a microsecond. A child process can't call it."""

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
        """The training state, which survives faults in the memory of the other ranks::

            live = call.live(build, "ckpt")
            for step in live.steps(1000):
                loss(live.model, step).backward()
                live.commit(live.optimizer.step, live.optimizer.zero_grad)

        Call it after ``init_process_group``, and before the model is wrapped, for example in DDP. Each call in a
        script is a training of its own.

        Args:
            build: returns the objects with a state, by name: ``{"model": model, "optimizer": optimizer}``. Dicts, lists
                and generators may be among them. It must not communicate, except to shard a model.
            directory: for checkpoints, which are read when no host has the state in memory. Empty: none are written.
            every: the steps between two saves to the disk.
            seed: each step sets the random numbers from this seed, its number and the rank, so that a repeated step
                gives the same result. By default it is the script's own, ``torch.initial_seed()`` of rank 0. With
                None the generators run on as the script has seeded them, and each rank keeps their states.
            max_overhead: the share of the time that snapshots may take, as in `seamark.track`.
            bad_steps: "stop", "skip" or "off", as in `seamark.track`.
        """
        from seamark.live.live import Live

        return Live(self, build, directory, every=every, seed=seed, max_overhead=max_overhead, bad_steps=bad_steps)
