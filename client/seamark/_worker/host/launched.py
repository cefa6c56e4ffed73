"""Supports *launched ranks*, which a worker starts through ``accelerate launch``, a nested torchrun or ``mp.spawn``.

A process registers as a launched rank when its first run starts, so DataLoader workers and servers never register. It
opens the worker's shared memory and progress page through /proc, which the kernel allows only for the same user. It
then lists its own progress page in the worker's page, where the agent and the fork server find it.
"""

from __future__ import annotations

import contextlib
import functools
import os
import re
import secrets
import sys
import time
import zlib
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import msgspec

from seamark._base.environment import MEMORY_FD, PARENT_PROGRAM, STAND_IN, WORKER, attempt_number
from seamark._base.marks import mark_on
from seamark._base.proc import stat_fields
from seamark._protocol.messages import RankLaunched
from seamark._worker.activity import progress
from seamark._worker.activity.canaries import forget_worker_page
from seamark._worker.activity.progress import PROGRESS_FD, ListedRank, ProgressPage
from seamark._worker.connection.notices import hand_over
from seamark._worker.host.host_memory import MEMFD_NAME, HostMemory, host_memory
from seamark._worker.host.rank_sets import SIDE_PROCESS, RankSets
from seamark._worker.shell.link import HolderLink, RankJoined, follow_worker

SETS = "launched ranks"
RECORD = "record "
"""The name prefix of shared memory areas that hold run records. The rank set's number and a space follow it."""
TOKEN_KEY = "seamark/launched ranks"
TEMPORARY_SCRIPT = re.compile(r"_?te?mp(_|(?=\w{8}\.))\w{8,}\.py")
TOO_MANY = f"more than {progress.MOST_LAUNCHED} ranks were started below one worker"


class Worker(NamedTuple):
    """The worker that is this process or its ancestor. ``page`` and ``memory`` are file descriptors in the worker."""

    pid: int
    page: int
    memory: int
    ranks_of_job: int

    @classmethod
    def read(cls) -> Worker | None:
        """Reads the worker's description from the environment.

        Returns None outside of a job, after this process has started to train, and in subprocesses started after that.
        """
        follow_worker()
        with contextlib.suppress(KeyError, ValueError, TypeError):
            return cls(*map(int, os.environ[WORKER].split(":")))
        return None

    def is_this_rank(self) -> bool:
        """Whether Seamark started this process as a rank. False for a launcher that acts as one of its own ranks."""
        if self.pid != os.getpid() or PROGRESS_FD not in os.environ:
            return False
        with contextlib.suppress(OSError):
            # A seamark.Wrapper job may have grown from one rank, but then the progress page is already attached.
            return self.ranks_of_job > 1 or _place()[1] == 1 or _page_of(self).attached
        return True


class _Process:
    """This process's registration as a launched rank.

    Attributes:
        memory: the rank set's part of the job's shared memory, once this process has registered.
        refusal: the reason why this process can't register, if any.
    """

    def __init__(self) -> None:
        self.memory: HostMemory | None = None
        self.number = 0
        self.refusal = ""


_process = _Process()


def is_launched_rank() -> bool:
    """Returns whether this process has registered as a launched rank."""
    return _process.number > 0


def is_below_launcher() -> bool:
    """Returns whether this process is a launched rank, or may still register as one."""
    return is_launched_rank() or bool((worker := Worker.read()) and not worker.is_this_rank())


def start_of_attempt() -> float:
    """Returns when the worker that has launched this process was started, or the present time if there is none."""
    if (worker := Worker.read()) and not worker.is_this_rank():
        with contextlib.suppress(OSError):
            after_boot = int(stat_fields(f"/proc/{worker.pid}/stat")[19]) / os.sysconf("SC_CLK_TCK")
            return time.time() - time.clock_gettime(time.CLOCK_BOOTTIME) + after_boot
    return time.time()


def own_rank() -> int:
    """The rank of this process, as far as that is known without importing torch."""
    return _place()[0] if is_below_launcher() else _rank_in_variable()


def rank_memory() -> HostMemory | None:
    """Returns the shared memory for this rank's snapshots, even before training starts, or None if it has none."""
    if is_launched_rank() or _process.refusal:
        return _process.memory
    if (worker := Worker.read()) is None or worker.is_this_rank():
        return host_memory()
    number = set_number()
    return _memory_of_set(worker, number) if number else None


def job_memory() -> HostMemory | None:
    """Returns the memory that a worker shares with its descendants, or None if this process can't access it."""
    with contextlib.suppress(OSError):
        worker = Worker.read()
        return HostMemory(_open(worker.pid, worker.memory, MEMFD_NAME)) if worker else host_memory()
    return None


def set_number() -> int:
    """Returns the number of the rank set that this process belongs to or would join.

    The number is 1 for ranks started by Seamark, and 0 for a process that is not a rank.
    """
    if is_launched_rank() or _process.refusal:
        return _process.number
    if (worker := Worker.read()) is None or worker.is_this_rank():
        return 1
    with contextlib.suppress(OSError), _known_sets(worker) as known:
        return 0 if _page_of(worker).attached else known[0].number_for(_token())
    return 0


def count_start(kind: Sequence[object]) -> int:
    """Counts this process, and returns how many of its ``kind`` have started on this host since the last restart.

    Returns a random number if the job's shared memory is unavailable.
    """
    key = zlib.crc32(ascii(kind).encode())
    if worker := Worker.read():
        with contextlib.suppress(OSError), _known_sets(worker) as known:
            known[0].starts[key] = count = known[0].starts.get(key, 0) + 1
            return count
    return secrets.randbits(32)


def rank_sets() -> RankSets:
    """Returns the host's record of rank sets, which is empty if this process can't reach it."""
    if worker := Worker.read():
        with contextlib.suppress(OSError), _known_sets(worker) as known:
            return known[0]
    return RankSets()


def continue_from(earlier: RankSets) -> None:
    """Counts the sets and processes of ``earlier`` as started, because the command does not start them again."""
    if worker := Worker.read():
        with contextlib.suppress(OSError), _known_sets(worker) as known:
            known[0] = msgspec.structs.replace(known[0], number=earlier.number, starts=earlier.starts)


def leave_out_set(number: int) -> None:
    """Counts the set ``number`` as started, once its ranks on this host have called this instead of training."""
    share = max(1, int(os.environ.get("WORLD_SIZE", "1")) // int(os.environ.get("NNODES", "1")))
    if count_start(("left out", number)) == int(os.environ.get("LOCAL_WORLD_SIZE", share)):
        continue_from(msgspec.structs.replace(rank_sets(), number=number))


def ranks_of_host(rank: int) -> range:
    """Returns the ranks of this host, given that of this process."""
    first = rank - int(os.environ.get("LOCAL_RANK", "0"))
    return range(first, first + int(os.environ.get("LOCAL_WORLD_SIZE", "1")))


def has_launched_ranks() -> bool:
    """Returns whether a descendant of this worker has started a run."""
    known = rank_sets()
    return known.number > 0 or known.are_side_by_side


def begin_training() -> str:
    """Registers this process as a launched rank if a launcher started it.

    Call it before a run uses the shared memory or the progress page. Returns the reason why this process can't be a
    rank, or an empty string if it can.
    """
    if worker := Worker.read():
        is_launched = not worker.is_this_rank()
        # Without the variable, the processes that this one starts can't become ranks.
        del os.environ[WORKER]
        if is_launched:
            try:
                _process.refusal = _join(worker)
            except OSError as error:
                _process.refusal = f"its process can't reach the job's memory ({error.strerror or error})"
    return _process.refusal


def _join(worker: Worker) -> str:
    page = _page_of(worker)
    command = checksum_of(sys.argv)
    rank, _ = _place()
    # A forked process has the descriptors of the worker itself.
    os.environ.pop(MEMORY_FD, None)
    os.environ.pop(PROGRESS_FD, None)
    data: Any = sys.modules.get("torch.utils.data")
    # A worker that reports its own progress is a rank itself.
    if page.attached or (data and data.get_worker_info()):
        return SIDE_PROCESS
    token = _token()
    with _known_sets(worker) as known:
        before = known[0]
        known[0], refusal = before.admit(token, os.getpid(), set(_ancestors()), command)
        listed = [other for other in page.launched if other.pid in before.pids]
        if known[0].are_side_by_side:
            # A command with concurrent runs may kill them at will, so their exits are not job failures.
            page.launched = []
        if refusal or len(listed) >= progress.MOST_LAUNCHED:
            return refusal or TOO_MANY
        number = known[0].number
        for earlier in before.outdated(number, command) if number != before.number else ():
            for area in _memory_of_set(worker, earlier).areas().values():
                area.free()
            records = HostMemory(_open(worker.pid, worker.memory, MEMFD_NAME)).areas(f"{RECORD}{earlier} ")
            for area in records.values() if earlier < number else ():
                area.free()
        _process.memory, _process.number = _memory_of_set(worker, number), number
        os.environ[PROGRESS_FD] = str(own_page := progress.create())
        page.launched = [*listed, ListedRank(os.getpid(), own_page, rank)]
    forget_worker_page()
    _tell_holder(number)
    # As in a worker: a kill must not take the lines of earlier steps with it.
    with contextlib.suppress(AttributeError, OSError, ValueError):
        sys.__stdout__.reconfigure(line_buffering=True)  # type: ignore[union-attr]
    # The agent reads the list before it answers.
    hand_over(RankLaunched)
    os.register_at_fork(after_in_child=_forget)
    return ""


def _tell_holder(number: int) -> None:
    """Tells the holder of the command's shell, if it has one, which of its programs trains."""
    if STAND_IN in os.environ:
        pid, address = os.environ[STAND_IN].split()
        with contextlib.suppress(OSError), contextlib.closing(HolderLink.connect(address)) as holder:
            holder.ask(RankJoined(int(pid), number))


def _forget() -> None:
    _process.memory, _process.number, _process.refusal = None, 0, SIDE_PROCESS


def program_of(argv: Sequence[str]) -> str:
    """Returns a command's script name. For a temporary script, such as YOLO generates, returns the parent program."""
    is_temporary = any(TEMPORARY_SCRIPT.fullmatch(os.path.basename(word)) for word in argv)
    if is_temporary and os.environ.get(PARENT_PROGRAM):
        return os.environ[PARENT_PROGRAM]
    if argv[0] == "seamark._program":
        # The names of stored runs are checksums of this word.
        return "seamark.program"
    return os.path.basename(argv[0])


def checksum_of(argv: Sequence[str]) -> int:
    """Returns a checksum that identifies a run's command line, independent of the rank and the script's directory."""
    words = [program_of(argv), *(word for word in argv[1:] if not word.startswith("--local"))]
    return zlib.crc32(ascii(words).encode())


def _place() -> tuple[int, int]:
    """Returns (rank, world size) of the default process group, or (``RANK``, 1) if there is no group yet."""
    if (dist := _distributed()) is not None:
        return dist.get_rank(), dist.get_world_size()
    return _rank_in_variable(), 1


def _rank_in_variable() -> int:
    return int(rank) if (rank := os.environ.get("RANK", "")).isdecimal() else 0


def _token() -> str:
    """Returns a unique id that all ranks of the default process group share, without waiting for other ranks."""
    if _place()[1] == 1:
        return f"process {os.getpid()}"
    from seamark._torch.group import default_store

    return str(default_store().compare_set(TOKEN_KEY, "", secrets.token_hex(8)).decode())


def _distributed() -> Any:
    """Returns the ``torch.distributed`` module if it is imported and initialized, and otherwise None."""
    dist: Any = sys.modules.get("torch.distributed")
    return dist if hasattr(dist, "is_initialized") and dist.is_initialized() else None


def _ancestors() -> Iterator[int]:
    pid = os.getppid()
    with contextlib.suppress(OSError):
        while pid > 1:
            yield pid
            pid = int(stat_fields(f"/proc/{pid}/stat")[1])


def _is_alive(pid: int) -> bool:
    with contextlib.suppress(OSError):
        return stat_fields(f"/proc/{pid}/stat")[0] not in "ZX"
    return False


@contextlib.contextmanager
def _known_sets(worker: Worker) -> Iterator[list[RankSets]]:
    """Locks the host's `RankSets` and yields it in a one-item list. The item is written back on exit."""
    area = HostMemory(_open(worker.pid, worker.memory, MEMFD_NAME)).area(SETS)
    with area.held():
        read = msgspec.msgpack.decode(header, type=RankSets) if (header := area.read_header()) else RankSets()
        known = [read.now(attempt_number(), set(filter(_is_alive, read.pids)))]
        try:
            yield known
        finally:
            area.write_header(msgspec.msgpack.encode(known[0]))


def _memory_of_set(worker: Worker, number: int) -> HostMemory:
    return HostMemory(_open(worker.pid, worker.memory, MEMFD_NAME), f"L{number}:")


def _page_of(worker: Worker) -> ProgressPage:
    page = ProgressPage(_open(worker.pid, worker.page, progress.MEMFD_NAME), is_writable=True)
    # The variable may have been copied from elsewhere, or the worker's pid may belong to another process by now.
    if (who := page.identity) is None or (who.mark and who.mark != mark_on(os.getpid())):
        raise OSError(f"process {worker.pid} is not its worker")
    return page


@functools.cache
def _open(pid: int, number: int, name: str) -> int:
    path = f"/proc/{pid}/fd/{number}"
    if not os.readlink(path).startswith(f"/memfd:{name}"):
        raise OSError(f"process {pid} has closed it")
    return os.open(path, os.O_RDWR | os.O_CLOEXEC)
