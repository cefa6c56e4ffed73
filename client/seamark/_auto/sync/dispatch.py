"""Has each host's couriers send the outputs when the engine writes a checkpoint, or copies a snapshot."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable

import msgspec

from seamark._auto.sync import courier, disks, lists
from seamark._auto.sync.of_run import Travel
from seamark._auto.sync.parcels import Parcel, name_for
from seamark._auto.sync.sending import Sender
from seamark._base.environment import MEMORY_FD, for_helper
from seamark._base.open_files import closing_from
from seamark._base.shown_paths import shown_path
from seamark._engine.training_run import TrainingRun
from seamark._objects.bucket import SIGNALS, has_input
from seamark._torch.group import default_store, gather, own_rank, world_size
from seamark._worker.connection.notices import log_only, some, tell_detail, tell_user

LOOK_EVERY = 0.05
FAILED = 1 << 20
"""What a host adds to the count of a meeting if its outputs are not stored."""
CANCELLED = "their upload was cancelled"
ERROR = "seamark/outputs/error"
PACKS_WITHIN = 15.0
"""The seconds after which a copy goes to the next host without the outputs, as when their disk hangs."""


def dispatch_outputs(travel: Travel, run: TrainingRun, host: str, directories: list[str], states: list[str]) -> bool:
    """Lets the outputs travel with the checkpoints and copies of ``run``, if a host has ``directories``. Collective.

    The compile cache goes the same way, even if no outputs do.

    Args:
        host: is equal in the ranks of one host.
        states: the state directory of each training loop so far.

    Returns:
        Whether the outputs travel.
    """
    own = {path: _shared_identity(path) for path in directories}
    is_new = run.step_of_files is not None or run.call.state_source == "other host"
    order, answers = travel.order, gather((host, list(own.values()), is_new, travel.order.sends_compile_cache))
    told = [(other, identities) for other, identities, *_ in answers]
    hosts = list(dict.fromkeys(other for other, _ in told))
    travel.is_on = order.sends_outputs = any(identities for _, identities in told)
    if not travel.is_on:
        travel.write_log.area = None
    travel.local_ranks = [rank for rank, (other, _) in enumerate(told) if other == host]
    if not travel.is_on and not any(sends_cache for *_, sends_cache in answers):
        return False
    order.host, order.hosts, order.states, order.job = hosts.index(host), len(hosts), states, run.training.job
    earlier = {each for other, identities in told if hosts.index(other) < order.host for each in identities}
    order.elsewhere = [path for path, identity in own.items() if identity in earlier]
    later = {each for other, identities in told if hosts.index(other) > order.host for each in identities}
    order.sends_for_others = not later.isdisjoint(own.values())
    sender = Dispatch(travel, leads=own_rank() == travel.local_ranks[0])
    # A restart only passes through the loops before the last one, whose outputs must stay the stored ones.
    if run.may_go_back:
        if sender.leads:
            travel.ledger.parcels.go_on_from((len(states) - 1, run.step), len(hosts))
        # The end of a host may have cut the last upload short, and no stored list knows its successor's disk.
        soon = travel.is_on and len(hosts) > 1 and any(is_new for _, _, is_new, _ in answers)
        run.snapshots.memory.parcels = sender
        run.send_outputs_with(sender, courier.__name__, lists.encoded(order), soon=soon)
    if travel.is_on and own_rank() == 0:
        places = some([os.path.join(shown_path(path), "") for path in directories], ", ") or "its directories"
        tell_detail(
            f"the files that the run writes below {places} are copied to {os.path.dirname(order.directory)} "
            "(--exclude-output, --no-copy-outputs)"
        )
    return travel.is_on


def _shared_identity(path: str) -> str:
    """Returns a text that is equal on the hosts that share a directory."""
    disk = disks.disk_of(path)
    return disk.identity if disk.is_shared else f"{disk.identity} {path}"


class Dispatch:
    """The engine's ``OutputSender`` and ``ParcelSender``. The first rank of each host ``leads``, with the couriers."""

    def __init__(self, travel: Travel, *, leads: bool) -> None:
        self._travel, self.leads, self._last_key = travel, leads, ""
        self.packing_seconds = 0.0
        self.lacks_parcel = False
        self._store = default_store() if world_size() > 1 else None

    def send(self, step: int, is_cancelled: Callable[[], bool], *, hurries: bool = False) -> str:
        """Returns an empty string when this host's outputs are stored, or else why they are not."""
        if not self.leads:
            return ""
        if self._travel.has_ended:
            return self._send_at_end(step)
        return _UPLOADING.ask(self._travel, "hurry" if hurries else "send", step, is_cancelled)

    def pack(self, step: int) -> bytes:
        """Returns this host's index in a line, and then its parcel."""
        travel = self._travel
        if not (self.leads and travel.is_on):
            return b""
        host = travel.order.host
        end = time.monotonic() + PACKS_WITHIN
        error = _PACKING.ask(travel, "pack", step, lambda: time.monotonic() > end)
        self.packing_seconds = _PACKING.cpu_seconds
        if error:
            travel.ledger.parcels.offer(host, Parcel(host, name_for(travel.order, step)).encode())
        if error and not self.lacks_parcel:
            why = f"reading them takes more than {PACKS_WITHIN:.0f} s" if error == CANCELLED else error
            log_only(f"the copy of step {step} on the next host lacks the run's files: {why}")
        self.lacks_parcel = bool(error)
        return b"%d\n" % host + travel.ledger.parcels.offer_of(host)

    def keep(self, parcel: bytes) -> None:
        """Keeps a result of another host's `pack`."""
        host, _, encoded = parcel.partition(b"\n")
        self._travel.ledger.parcels.offer(int(host), encoded)

    def _send_at_end(self, step: int) -> str:
        """Sends the outputs for the final checkpoint. The job's last upload repeats the warnings."""
        if threading.current_thread() is not threading.main_thread():
            return CANCELLED
        self._travel.note_environment()
        error, _ = courier.send(Sender(self._travel.ledger.memory), self._travel.order, step, hurries=False)
        return error

    def meet(self, checkpoint: str, error: str, is_cancelled: Callable[[], bool], *, waits: bool) -> str:
        """Reports the result of this rank's `send`. With ``waits``, it returns when that of each host is known.

        Returns the error of any host, or an empty string.
        """
        # The script may have destroyed its process group.
        with contextlib.suppress(RuntimeError):
            if self._store is None:
                return error
            if error:
                self._store.set(ERROR, error.encode(errors="replace").decode())
            key = f"seamark/outputs/{checkpoint}"
            count = self._store.add(key, self.leads + FAILED * bool(error))
            # A blocking wait would hold the store's connection, which the training loop needs too.
            while waits and count % FAILED < self._travel.order.hosts and not is_cancelled():
                time.sleep(LOOK_EVERY)
                count = self._store.add(key, 0)
            if count >= FAILED:
                error = error or self._store.get(ERROR).decode()
            if own_rank() == 0:
                done, self._last_key = self._last_key, key
                if done:
                    self._store.delete_key(done)
        return error


class _CourierLink:
    """The connection to one of this process's couriers, which is started when it is first needed."""

    def __init__(self) -> None:
        self.cpu_seconds = 0.0
        """The CPU time of the last task."""
        self._running: tuple[int, socket.socket] | None = None
        self._lock = threading.Lock()
        os.register_at_fork(after_in_child=self._leave)

    def ask(self, travel: Travel, task: courier.Task, step: int, is_cancelled: Callable[[], bool]) -> str:
        """Waits for the courier to do a task, and returns the error or an empty string."""
        travel.note_environment()
        # The threads of two training loops may overlap.
        with self._lock:
            try:
                self._running = self._running or _start_courier(travel)
                _, connection = self._running
                connection.sendall(json.dumps([task, msgspec.to_builtins(travel.order), step]).encode() + b"\n")
                while not has_input(connection, LOOK_EVERY):
                    if is_cancelled():
                        self._stop()
                        return CANCELLED
                with connection.makefile("rb") as answers:
                    error, warnings, self.cpu_seconds = json.loads(answers.readline())
            except (OSError, ValueError):
                self._stop()
                return "the process that sends them has failed. The rank's log may say why"
        for warning in warnings:
            tell_user(warning)
        return str(error)

    def _stop(self) -> None:
        if self._running:
            pid, connection = self._running
            self._running = None
            with connection, contextlib.suppress(OSError):
                if os.waitpid(pid, os.WNOHANG) == (0, 0):
                    os.kill(pid, signal.SIGKILL)
                    os.waitpid(pid, 0)

    def _leave(self) -> None:
        self._lock = threading.Lock()
        if self._running:
            self._running[1].close()
        self._running = None


def _start_courier(travel: Travel) -> tuple[int, socket.socket]:
    own, other = socket.socketpair()
    # The script may have set a default timeout.
    own.settimeout(None)
    other.settimeout(None)
    environ = for_helper(os.environ)
    with other:
        pid = os.posix_spawn(
            sys.executable,
            [sys.executable, "-P", "-m", courier.__name__],
            environ | {MEMORY_FD: str(courier.MEMORY_IN_COURIER)},
            file_actions=[
                (os.POSIX_SPAWN_DUP2, other.fileno(), 0),
                (os.POSIX_SPAWN_DUP2, travel.ledger.descriptor, courier.MEMORY_IN_COURIER),
                *closing_from(courier.MEMORY_IN_COURIER + 1),
            ],
            setsigmask=SIGNALS,
        )
    return pid, own


_UPLOADING = _CourierLink()
_PACKING = _CourierLink()
