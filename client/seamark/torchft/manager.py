"""torchft's ``Manager``: its arguments, and the methods that ``seamark.Manager`` does not have."""

from __future__ import annotations

import logging
import os
import re
import threading
from collections.abc import Callable, Mapping
from datetime import timedelta
from enum import Enum
from typing import Any

import torch

import seamark.manager
from seamark._base.environment import JOB_LIGHTHOUSE, LIGHTHOUSE_ADDRESS
from seamark._base.ignored_arguments import ignore
from seamark._replicas.group_store import lighthouse_address
from seamark._replicas.options import HEARTBEAT_RANGE, seconds
from seamark._replicas.process_group import ReconfigurableGroup
from seamark._replicas.sharded_state import replaced
from seamark.torchft.process_group import MINUTE

log = logging.getLogger(__name__)

LIGHTHOUSE = "TORCHFT_LIGHTHOUSE"
"""torchft's environment variable for the lighthouse, ``http://HOST:PORT``.

It must point to a Seamark lighthouse, and applies if the user has not set ``SEAMARK_LIGHTHOUSE_ADDRESS``.
"""
FIRST = "default"
"""The key of the functions that are given to the constructor."""


class WorldSizeMode(Enum):
    """What replica groups beyond ``min_replica_size`` do: take part, or contribute zeros and stand by."""

    DYNAMIC = 0
    FIXED_WITH_SPARES = 1


class Manager(seamark.manager.Manager):
    """A ``seamark.Manager`` with the arguments and the behaviour of torchft's.

    Fewer replica groups than ``min_replica_size`` also form a quorum, but no step is committed.

    Args:
        pg: ``ProcessGroupGloo`` or ``ProcessGroupNCCL``.
        load_state_dict, state_dict: load and return the training state; ``register_state_dict_fn`` adds others.
        lighthouse_addr: the address of a Seamark lighthouse; if None, ``SEAMARK_LIGHTHOUSE_ADDRESS``,
            ``TORCHFT_LIGHTHOUSE``, or the lighthouse of the job or of your own cluster on this host.
        port, checkpoint_transport, quorum_retries: accepted, and not used.
        lighthouse_heartbeat_interval_seconds: replaces ``heartbeat_interval``.

    The other arguments are described at ``seamark.Manager``. ``TORCHFT_TIMEOUT_SEC``, ``TORCHFT_QUORUM_TIMEOUT_SEC``
    and ``TORCHFT_CONNECT_TIMEOUT_SEC`` replace the three timeouts.
    """

    _waits_for_minimum = False

    def __init__(
        self,
        pg: ReconfigurableGroup | None,
        load_state_dict: Callable[[Any], None] | None,
        state_dict: Callable[[], Any] | None,
        min_replica_size: int,
        use_async_quorum: bool = True,
        timeout: float | timedelta = MINUTE,
        quorum_timeout: float | timedelta = MINUTE,
        connect_timeout: float | timedelta = MINUTE,
        rank: int | None = None,
        world_size: int | None = None,
        world_size_mode: WorldSizeMode = WorldSizeMode.DYNAMIC,
        store_addr: str | None = None,
        store_port: int | None = None,
        lighthouse_addr: str | None = None,
        replica_id: str | None = None,
        port: int | None = None,
        hostname: str | None = None,
        heartbeat_interval: float | timedelta = timedelta(milliseconds=100),
        checkpoint_transport: object = None,
        init_sync: bool = True,
        max_retries: int | None = None,
        quorum_retries: int = 0,
        *,
        lighthouse_join_timeout_seconds: float | None = None,
        lighthouse_heartbeat_interval_seconds: float | None = None,
    ) -> None:
        unused = {"port": port, "checkpoint_transport": checkpoint_transport, "quorum_retries": quorum_retries}
        ignore("Manager", *(name for name, value in unused.items() if value))
        self._functions: dict[str, tuple[Callable[[Any], None], Callable[[], Any]]] = {}
        self._state_lock = threading.RLock()
        """Held while the state changes outside of ``should_commit``, or is read."""
        self._state_changes = False
        """Whether ``disallow_state_dict_read`` currently holds ``_state_lock``."""
        self._changes_within_step = False
        """Whether ``disallow_state_dict_read`` was ever called.

        If so, a copy of the state is sent, because the transfer outlasts the lock.
        """
        if (load_state_dict is None) != (state_dict is None):
            raise ValueError("give both state_dict and load_state_dict, or neither: one returns what the other loads")
        if load_state_dict is not None and state_dict is not None:
            self.register_state_dict_fn(FIRST, load_state_dict, state_dict)
        if lighthouse_heartbeat_interval_seconds is None:
            shortest, longest = HEARTBEAT_RANGE
            interval = seconds("heartbeat_interval", heartbeat_interval)
            lighthouse_heartbeat_interval_seconds = min(longest, max(shortest, interval))
        super().__init__(
            pg,
            self._load_registered,
            self._read_registered,
            min_replica_size,
            replica_id=replica_id or None,
            rank=rank,
            world_size=world_size,
            world_size_mode=WorldSizeMode(world_size_mode).name,  # type: ignore[arg-type] # the names are the same
            use_async_quorum=use_async_quorum,
            store_addr=store_addr,
            store_port=store_port,
            lighthouse_addr=lighthouse_addr or chosen_lighthouse(os.environ),
            lighthouse_heartbeat_interval_seconds=lighthouse_heartbeat_interval_seconds,
            lighthouse_join_timeout_seconds=lighthouse_join_timeout_seconds,
            timeout=_timeout("TORCHFT_TIMEOUT_SEC", timeout),
            quorum_timeout=_timeout("TORCHFT_QUORUM_TIMEOUT_SEC", quorum_timeout),
            connect_timeout=_timeout("TORCHFT_CONNECT_TIMEOUT_SEC", connect_timeout),
            init_sync=init_sync,
            max_retries=max_retries,
            hostname=hostname,
        )

    # --- the state of the training -------------------------------------------------------------------------

    def register_state_dict_fn(
        self, key: str, load_state_dict: Callable[[Any], None], state_dict: Callable[[], Any]
    ) -> None:
        """Registers additional state that is sent to other replica groups when they heal.

        Args:
            key: the name of this state, the same in all replica groups.
            load_state_dict: loads what another group's ``state_dict`` returned.
            state_dict: returns tensors and plain data.

        Raises:
            ValueError: the key is taken.
        """
        if key in self._functions:
            raise ValueError(f"the state has a part {key!r} already: register the functions once, or under another key")
        self._functions[key] = (load_state_dict, state_dict)

    def set_state_dict_fns(self, load_state_dict: Callable[[Any], None], state_dict: Callable[[], Any]) -> None:
        """Calls `register_state_dict_fn` with the fixed key ``"set_state_dict_fns"``."""
        self.register_state_dict_fn("set_state_dict_fns", load_state_dict, state_dict)

    def _read_registered(self) -> dict[str, Any]:
        return {key: read() for key, (_, read) in self._functions.items()}

    def _state_to_send(self) -> Any:
        with self._state_lock:
            state = super()._state_to_send()
            return replaced(state, _copied) if self._changes_within_step else state

    def _load_registered(self, state: Mapping[str, Any]) -> None:
        missing = [key for key in self._functions if key not in state]
        if missing or not self._functions:
            raise ValueError(
                f"this replica group can't heal: its state has the parts {list(self._functions)}, and that of the "
                f"other one has {list(state)}. Call register_state_dict_fn with the same keys in all replica groups"
            )
        for key, (load, _) in self._functions.items():
            load(state[key])

    def disallow_state_dict_read(self) -> None:
        """Keep other replica groups from reading the state, because it changes now, as in an optimizer's step."""
        if not self._state_changes:
            self._state_lock.acquire()
            self._state_changes = self._changes_within_step = True

    def allow_state_dict_read(self) -> None:
        """Let other replica groups read the state again."""
        if self._state_changes:
            self._state_changes = False
            self._state_lock.release()

    # --- checkpoints ---------------------------------------------------------------------------------------

    def state_dict(self) -> dict[str, int]:
        """Returns the numbers of committed steps and batches, to be stored in a checkpoint."""
        return {"step": self._step, "batches_committed": self._batches_committed}

    def load_state_dict(self, state_dict: Mapping[str, int]) -> None:
        """Restores the step and batch counters from a checkpoint. Load the model's parameters yourself."""
        if self._future is not None:
            self.wait_quorum()  # its step must not be that of another state
        self._step, self._batches_committed = state_dict["step"], state_dict["batches_committed"]
        self._committed_in = 0

    # --- answers that wait for the quorum ------------------------------------------------------------------

    def num_participants(self) -> int:
        """How many replica groups take part in this step; 0 before the first one."""
        self._wait_for_answer()
        return super().num_participants()

    def participating_rank(self) -> int | None:
        """This group's rank among those that take part in this step; None if it is a spare or heals."""
        self._wait_for_answer()
        return super().participating_rank()

    def is_participating(self) -> bool:
        """Whether this replica group's tensors count in this step."""
        self._wait_for_answer()
        return super().is_participating()

    def _wait_for_answer(self) -> None:
        if self._future is not None:
            self.wait_quorum()

    # --- other signatures ----------------------------------------------------------------------------------

    def allreduce(  # type: ignore[override] # the second argument is torchft's
        self, tensor: torch.Tensor, should_quantize: bool = False, reduce_op: Any = None
    ) -> seamark.manager.ManagedWork:
        """Average a tensor over the replica groups that take part, in place. ``should_quantize`` is not used."""
        if should_quantize:
            ignore("Manager.allreduce", "should_quantize")
        return super().allreduce(tensor, reduce_op)

    def shutdown(self, wait: bool = True) -> None:
        """Leave the job, and end all threads. ``wait`` is not used: this takes milliseconds."""
        super().shutdown()


def chosen_lighthouse(environ: Mapping[str, str]) -> str | None:
    """Returns the lighthouse address from the environment, preferring the user's setting to the launcher's.

    Raises:
        ValueError: ``TORCHFT_LIGHTHOUSE`` is selected but has no host or port.
    """
    address, torchft = environ.get(LIGHTHOUSE_ADDRESS), environ.get(LIGHTHOUSE)
    if not torchft:
        return address
    asked = lighthouse_address(torchft)
    if address and address != environ.get(JOB_LIGHTHOUSE):
        if asked != lighthouse_address(address):
            log.warning("%s=%s is not used: %s=%s takes precedence", LIGHTHOUSE, torchft, LIGHTHOUSE_ADDRESS, address)
        return address
    if not all(re.fullmatch(r"ipc://.+|tcp://[^/]+:\d+", endpoint) for endpoint in asked.split(",")):
        raise ValueError(
            f"{LIGHTHOUSE} is {torchft!r}: set it to the address of a seamark-lighthouse, http://HOST:PORT"
        )
    return asked


def _timeout(variable: str, given: float | timedelta) -> float | timedelta:
    text = os.environ.get(variable)
    if text is None:
        return given
    try:
        return float(text)
    except ValueError:
        raise ValueError(f"{variable} is {text!r}: set it to a number of seconds") from None


def _copied(value: Any) -> Any:
    return value.detach().to("cpu", copy=True) if isinstance(value, torch.Tensor) else value
