"""Tracks the collectives of one step, so that their callers are unblocked even if Gloo hangs.

Shutting down a connection normally wakes a thread that waits in Gloo. For about one in a few hundred peer failures it
does not, and the thread would wait for the group's timeout.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any

import torch

type Future = "torch.futures.Future[Any]"


class Collectives:
    """The collectives that one rank has started in a step. ``on_error`` gets the error of each that fails."""

    def __init__(self, on_error: Callable[[Exception], None]) -> None:
        self._on_error = on_error
        self._lock = threading.Lock()
        self._all: list[Future] = []
        self._open: dict[int, tuple[Future, torch.Tensor]] = {}
        """The pending CPU collectives and their tensors, keyed by the ``id`` of the future."""

    def __bool__(self) -> bool:
        return bool(self._all)

    def follow(self, work: Future, tensor: torch.Tensor, then: Callable[[], object]) -> Future:
        """Follow a collective that reduces a tensor in place, and call ``then`` if it succeeds.

        Returns a future of the tensor that never has an error.
        """
        if tensor.device.type != "cpu":
            # This future also keeps the order of the GPU's streams. NCCL's abort ends all collectives.
            followed = work.then(lambda ended: self._finish(ended, tensor, then))
        else:
            followed = torch.futures.Future()
            identity = id(followed)
            with self._lock:
                self._open[identity] = (followed, tensor)
            work.add_done_callback(lambda ended: self._end(identity, ended, then))
        self._all.append(followed)
        return followed

    def wait(self) -> None:
        """Waits for all collectives of the step to finish."""
        for future in self._all:
            future.wait()

    def give_up(self) -> None:
        """Treat all collectives that have not ended yet as failed."""
        with self._lock:
            given_up, self._open = self._open, {}
        for future, tensor in given_up.values():
            self._on_error(RuntimeError("a collective did not end after its connections were cut"))
            future.set_result(tensor)

    def _end(self, identity: int, ended: Future, then: Callable[[], object]) -> None:
        with self._lock:
            waiting = self._open.pop(identity, None)
        if waiting is not None:  # not given up meanwhile
            followed, tensor = waiting
            followed.set_result(self._finish(ended, tensor, then))

    def _finish(self, ended: Future, tensor: torch.Tensor, then: Callable[[], object]) -> torch.Tensor:
        try:
            ended.value()
            then()
        except RuntimeError as error:
            self._on_error(error)
        return tensor
