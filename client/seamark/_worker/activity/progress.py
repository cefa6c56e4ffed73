"""The progress page: one page of shared memory in which a worker reports its progress to its agent.

The worker writes, the agent reads, and neither waits for the other. The page is a memfd that the fork server creates,
seals against resizing, and passes to the worker as the descriptor in ``SEAMARK_PROGRESS_FD``. Every field is one
aligned 8-byte word in the machine's byte order, so a reader sees an old or a new value, but never a mixture.

This module only knows the layout. The agent decides what the values mean, for example which counter is late.
"""

from __future__ import annotations

import atexit
import ctypes
import enum
import hashlib
import itertools
import mmap
import os
import threading
import time
import weakref
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import NamedTuple, NoReturn

from seamark._base.system_calls import sealed_memfd

PAGE_SIZE = 4096
PROGRESS_FD = "SEAMARK_PROGRESS_FD"
MEMFD_NAME = "seamark-progress"
MAX_CANARIES = 4
MOST_LAUNCHED = 64

_MAGIC = int.from_bytes(b"SEAMARK", "big")
_VERSION = 2
_SIGNATURE = _MAGIC << 8 | _VERSION

# The word of each field. A new field gets a new word; if a field changes its meaning, _VERSION rises.
_SIGNED, _OWNER, _INCARNATION, _PINGS, _ITERATION, _STEP, _CHECKPOINT, _WRAPPED, _GOODBYE = range(9)
_CANARIES = range(9, 9 + MAX_CANARIES)
_DISCARDED, _PHASE, _SIGNS, _SOFT, _HARD, _GRACE, _INITIAL, _OUTSIDE, _PINGS_BEFORE, _SAFETY = range(13, 23)
_IDLE, _STEPLESS, _TURNS, _MONITOR, _GPU, _STACKS_SIGNAL, _STACKS_FILE, _UNRESPONSIVE, _SAVING = range(23, 32)
# Each open section has its number among all openings (0: closed), its timeout in ms (0: none), and its name.
_SECTION_WORDS, _NAME_WORDS, MAX_SECTIONS = 8, 6, 16
_SECTIONS = range(32, 32 + _SECTION_WORDS * MAX_SECTIONS, _SECTION_WORDS)

# The worker's identity, which the keeper writes before the worker runs: numbers, the length of a text, and the text.
_PID, _START_TIME, _MARK, _NAMES_BYTES, _NAMES = range(160, 165)
# The line at which a stalled rank is, as text. The identity's text never gets this far.
_LINE = slice(368, 400)
# The ranks that a launcher below the worker has started, one in each word; 0 for none.
_LAUNCHED = range(400, 400 + MOST_LAUNCHED)
_FIELD_BITS = 21
# The fields of ``KeptSnapshots``. The first word is 0 until there are any.
_SNAPSHOTS = (*range(464, 473), 477, 478)
_DEADLOCK, _ACTIVITY, _ADVANCES, _LAST_SECTION = range(473, 477)
_TIMEOUTS = (_SOFT, _HARD, _GRACE, _INITIAL, _OUTSIDE, _SAFETY, _IDLE, _STEPLESS, _DEADLOCK, _UNRESPONSIVE)
# How far the function has got since it was entered (``_worker/activity/progress_signs.py``).
_CALL, _PINGS_AT_ENTRY, _OPTIMIZER_STEPS, _COLLECTIVES, _SAVED_STEP, _HAS_SAVED, _WEIGHTS, _ERROR = range(480, 488)
_INTERRUPTED, _LIMITS_ITSELF, _TRACKED, _UNWRAPPED_LOOP, _TRAINING = range(488, 493)
# How many steps were measured, and the latest ones. Each is one word: its microseconds, and those of computing.
_STEPS_TIMED, _STEP_TIMES = 493, range(494, 506)
_HALF_WORD = 2**32 - 1
# The number of threads that write a checkpoint.
_WRITING = 506
# Word 507 has the exit status, which a worker writes for its keeper.
# The shard that the worker works on: its lease (0: none), the batch's number plus one (0: none), and the batch's
# positions.
_LEASE, _BATCH, _START, _STOP = range(508, 512)


def incarnation_hash(incarnation: str) -> int:
    """Returns the 64-bit hash that represents an incarnation in the page, or 0 for an empty string."""
    if not incarnation:
        return 0
    return int.from_bytes(hashlib.blake2b(incarnation.encode(), digest_size=8).digest(), "big")


def name_words(name: str) -> memoryview[int]:
    """Encodes a section name for the page, truncated to 48 bytes."""
    return memoryview(name.encode()[: 8 * _NAME_WORDS].ljust(8 * _NAME_WORDS, b"\0")).cast("Q")


def _ms(seconds: float) -> int:
    # Never round down to 0, which means no limit.
    return max(1, round(seconds * 1_000)) if seconds > 0 else 0


def create() -> int:
    """Create a blank page. It can't be resized, because a reader of a truncated mapping would die of SIGBUS.

    Returns:
        Its file descriptor, which the caller closes. The memory lives as long as a process has it open or mapped.

    Raises:
        OSError: there is no memory or file descriptor left.
    """
    return sealed_memfd(MEMFD_NAME, PAGE_SIZE)


class Phase(enum.IntEnum):
    """The state of a worker's wrapper, as far as it matters to the agent."""

    OUTSIDE = 0
    """Neither in a wrapped function nor in a tracked loop, or the script has suspended the timeouts."""
    WAITING = 1
    """The worker is waiting for other ranks."""
    WORKING = 2
    """The function runs, or the wrapper works between two iterations. Both must make progress."""


_PHASES = tuple(Phase)


class Activity(enum.IntEnum):
    """What the main thread of a rank did when it was last observed."""

    UNOBSERVED = 0
    """The rank is in no tracked loop or wrapped function, or has timeouts of its own there."""
    ELSEWHERE = 1
    """Anything but the following."""
    COLLECTIVE = 2
    """It waited in a collective or for its GPU."""
    DEBUGGER = 3
    """A debugger waited for its user."""


_ACTIVITIES = tuple(Activity)


class Timeouts(NamedTuple):
    """The timeouts of a worker, in seconds; 0.0 means no limit."""

    soft: float = 0.0
    """How long a rank may give no sign of life before it is interrupted in process."""
    hard: float = 0.0
    """How long a rank may show no sign of life before it is killed."""
    grace: float = 0.0
    """How long the agent waits between SIGTERM and SIGKILL."""
    initial: float = 0.0
    """How long a rank may take until the first ``ping()`` of an iteration."""
    outside: float = 0.0
    """How long a rank may spend between two sections. It applies only after the first section."""
    safety: float = 0.0
    """If set, a limit is computed: this many times the longest observed duration, if that is less than the given
    limit."""
    idle: float = 0.0
    """How long the rank may do no work while no rank makes progress."""
    stepless: float = 0.0
    """How long the rank may compute while no rank makes progress."""
    deadlock: float = 0.0
    """How long all ranks may wait in collectives or for their GPUs."""
    unresponsive: float = 0.0
    """How long a rank that could not be interrupted may have done no work before it is killed."""

    @property
    def shortest(self) -> float:
        """The shortest of ``idle``, ``stepless`` and ``deadlock``, and at most a minute."""
        return min(filter(None, (self.idle, self.stepless, self.deadlock, 60.0)))


class OpenSection(NamedTuple):
    """An open section of a worker."""

    number: int
    """The sequence number of this entry into a section. A worker never reuses a number."""
    timeout: float
    """The section's timeout in seconds; 0.0 if it has none of its own."""
    name: str


class InHand(NamedTuple):
    """The part of a data set that a worker works on."""

    lease_id: int
    batch: int = -1
    """The batch's number in the shard; -1 before the first batch."""
    start: int = 0
    """Positions in the shard, from ``start`` to ``stop`` (exclusive)."""
    stop: int = 0


class Identity(NamedTuple):
    """The worker that a page belongs to."""

    door: str
    """The socket address of the worker's agent."""
    job: str
    member: str
    incarnation: str
    pid: int
    start_time: int
    """The process's start time in clock ticks since boot. Together with the pid, it identifies the process."""
    mark: int
    """The tag used to find all processes that the worker has started (``_base/marks.py``)."""


class ListedRank(NamedTuple):
    """A descendant of the worker that is a rank (``launched.py``). ``page`` is its progress page's descriptor."""

    pid: int
    page: int
    rank: int


class KeptSnapshots(NamedTuple):
    """The snapshot status that rank 0 reports. The fields match ``SnapshotReport``, without its first field."""

    in_memory: int
    on_other_host: int
    seconds: float
    share: float
    has_room: bool
    wants_copies: bool
    has_room_for_copies: bool
    next_save: int = -1
    state_bytes: int = 0
    memory_bytes: int = 0


class _Number:
    """A field of the page that is a number."""

    def __init__(self, word: int) -> None:
        self._word = word

    def __get__(self, page: ProgressPage, _: object = None) -> int:
        return page._words[self._word]

    def __set__(self, page: ProgressPage, value: int) -> None:
        page._words[self._word] = value


class _Flag(_Number):
    """A field of the page that is true or false."""

    def __get__(self, page: ProgressPage, _: object = None) -> bool:
        return page._words[self._word] != 0


class ProgressPage:
    """A progress page: ``ProgressPage(fd)`` reads it, ``ProgressPage.from_env()`` writes it.

    Writing through a reader raises TypeError.
    """

    iteration = _Number(_ITERATION)
    """The present iteration of the worker."""
    step = _Number(_STEP)
    """The last training step that the worker completed."""
    checkpoint = _Number(_CHECKPOINT)
    """The step of the last durable checkpoint."""
    wrapped = _Flag(_WRAPPED)
    """Whether a restart wrapper runs in the worker."""
    discarded = _Flag(_DISCARDED)
    """Whether the rank assignment has dropped this worker, so that its end is no failure."""
    owner = _Number(_OWNER)
    """The process id of the worker that signed the page."""
    incarnation = _Number(_INCARNATION)
    """The `incarnation_hash` of the worker that signed the page."""
    pings = _Number(_PINGS)
    """How often `ping` was called."""
    signs = _Number(_SIGNS)
    """The number of signs of life of the main thread."""
    turns = _Number(_TURNS)
    """How often the thread that talks to the agent has run Python."""
    monitor = _Number(_MONITOR)
    """The native id of the thread that talks to the agent; 0 if unknown."""
    uses_gpu = _Flag(_GPU)
    """Whether the worker has initialised CUDA."""
    saving_ms = _Number(_SAVING)
    """Milliseconds in which the main thread saved checkpoints."""
    is_writing = _Flag(_WRITING)
    """Whether a thread of the worker writes a checkpoint of Seamark, and so waits for nothing but the storage."""
    pings_before = _Number(_PINGS_BEFORE)
    """The number of calls of `ping` before the present phase."""
    goodbye = _Flag(_GOODBYE)
    """Whether the worker's interpreter is ending normally."""
    call = _Number(_CALL)
    """The number of the wrapped call, from 1; 0 without such a call."""
    pings_at_entry = _Number(_PINGS_AT_ENTRY)
    """The number of calls of `ping` before the function was last entered. The next fields are as in ``Reached``."""
    optimizer_steps = _Number(_OPTIMIZER_STEPS)
    collectives = _Number(_COLLECTIVES)
    saved_step = _Number(_SAVED_STEP)
    training = _Number(_TRAINING)
    has_saved = _Flag(_HAS_SAVED)
    weights = _Number(_WEIGHTS)
    error = _Number(_ERROR)
    interrupted = _Flag(_INTERRUPTED)
    limits_itself = _Flag(_LIMITS_ITSELF)
    tracked = _Flag(_TRACKED)
    """Whether the script has called ``seamark.track``."""
    in_plain_loop = _Flag(_UNWRAPPED_LOOP)
    """Whether the worker is in a loop of ``seamark.track`` outside of the wrapper."""
    advances = _Number(_ADVANCES)
    """How often a rank without a new step was seen to take batches, or to run forward passes or collectives."""
    last_section = _Number(_LAST_SECTION)
    """The number of the section that was opened last in the present phase; 0 for none."""

    def __init__(self, fd: int, *, is_writable: bool = False) -> None:
        """Map the page behind ``fd``, by default for reading. The caller may close ``fd`` afterwards.

        Raises:
            ValueError: another version has written the page, or the file is not a progress page.
            OSError: the file can't be mapped.
        """
        size = os.fstat(fd).st_size
        if size != PAGE_SIZE:
            raise ValueError(f"a progress page has {PAGE_SIZE} bytes, this file has {size}")
        access = mmap.ACCESS_WRITE if is_writable else mmap.ACCESS_READ
        self._words = memoryview(mmap.mmap(fd, PAGE_SIZE, access=access)).cast("Q")
        self._check_signature()

    @classmethod
    def from_env(cls, incarnation: str = "", environ: Mapping[str, str] = os.environ) -> ProgressPage:
        """The page of this worker, for writing.

        Without an agent, in a child of a worker, or if the descriptor in ``SEAMARK_PROGRESS_FD`` is not a progress
        page, this is a private page that no process reads (`shared` is False), so callers need no special case. When
        the interpreter ends normally, the page says so, whatever the exit code is.
        """
        page = cls.__new__(cls)
        page._words = _writable_words(environ)
        page._words[_SIGNED] = _SIGNATURE
        page._words[_OWNER] = os.getpid()
        page._words[_INCARNATION] = incarnation_hash(incarnation)
        page._words[_GOODBYE] = 0
        page._writers = set()
        _written_here.add(page)
        # Exit handlers run in reverse order. This one is registered early, so it is among the last.
        atexit.register(page.say_goodbye)
        return page

    _saves_since: float | None = None

    @contextmanager
    def saving(self) -> Iterator[None]:
        """Counts the time of the block as that of a checkpoint, if the main thread is in it. Blocks may be nested."""
        if self._saves_since is not None or threading.current_thread() is not threading.main_thread():
            yield
            return
        self._saves_since = time.monotonic()
        try:
            yield
        finally:
            began, self._saves_since = self._saves_since, None
            self.saving_ms += round((time.monotonic() - began) * 1_000)

    _writers: set[int]

    def set_writing(self, is_writing: bool) -> bool:
        """Note whether the calling thread writes a checkpoint. Returns whether it did before."""
        thread = threading.get_ident()
        before = thread in self._writers
        (self._writers.add if is_writing else self._writers.discard)(thread)
        # An interrupt could leave a lock locked. So each thread repeats this until no other one has come between.
        while self._words[_WRITING] != len(self._writers):
            self._words[_WRITING] = len(self._writers)
        return before

    at_ping: Callable[[], None] | None = None
    """Called once, by the next ``ping``, between two steps of the training."""

    def close(self) -> None:
        """Unmap a reader's page; any later use raises ValueError."""
        mapping = self._words.obj
        self._words.release()
        if isinstance(mapping, mmap.mmap):
            mapping.close()

    def ping(self) -> None:
        """Count a step of the training loop: one memory write, under a microsecond.

        Raises:
            RuntimeError: this process is a forked child of the worker.
        """
        self._words[_PINGS] += 1
        if self.at_ping is not None:
            at_ping, self.at_ping = self.at_ping, None
            at_ping()

    def finish_step(self, step: int) -> None:
        """Sets `step` and pings, in one call."""
        self._words[_STEP] = step
        if self.at_ping is None:
            self._words[_PINGS] += 1
        else:
            self.ping()

    def count_update(self, *_: object) -> None:
        """Adds one to `optimizer_steps`. It ignores the arguments with which the optimizer hook calls it."""
        self._words[_OPTIMIZER_STEPS] += 1

    def count_batch(self) -> None:
        """Counts a batch loaded while fast-forwarding a DataLoader. Unlike `ping`, this never triggers a save."""
        self._words[_PINGS] += 1

    def saved(self, step: int) -> None:
        """Note that the state of this step is saved or committed."""
        self.saved_step = step
        self.checkpoint = max(self.checkpoint, step)

    def add_step_time(self, step: float, compute: float) -> None:
        """Records a step's total duration and its compute time, in seconds."""
        whole, part = (min(max(round(seconds * 1e6), 0), _HALF_WORD) for seconds in (step, compute))
        self._words[_STEP_TIMES[self._words[_STEPS_TIMED] % len(_STEP_TIMES)]] = whole << 32 | part
        self._words[_STEPS_TIMED] += 1

    def step_times(self, known: int) -> tuple[int, list[tuple[float, float]]]:
        """Returns the number of measured steps, and the timings after the first ``known`` that are still stored."""
        count, room = self._words[_STEPS_TIMED], len(_STEP_TIMES)
        words = [self._words[_STEP_TIMES[number % room]] for number in range(max(known, count - room), count)]
        return count, [((word >> 32) / 1e6, (word & _HALF_WORD) / 1e6) for word in words]

    def _refuse(self) -> NoReturn:
        self.at_ping = self._refuse
        raise RuntimeError(f"ping() in process {os.getpid()}, a child of the worker: call it in the worker itself")

    def enter(self, phase: Phase) -> None:
        """Begin a phase. This ends the sections and the write that an interrupt has left open."""
        self.set_writing(False)
        for section in _SECTIONS:
            self._words[section] = 0
        self._begin(phase)

    def watch_unwrapped_loop(self, is_inside: bool) -> None:
        """Begin or end a loop of ``seamark.track`` outside of the wrapper. Sections around it stay open."""
        self.in_plain_loop = is_inside
        self._begin(Phase.WORKING if is_inside else Phase.OUTSIDE)

    def _begin(self, phase: Phase) -> None:
        self._words[_PINGS_BEFORE] = self._words[_PINGS]
        self._words[_LAST_SECTION] = 0
        self._words[_PHASE] = phase
        self.sign()

    def sign(self) -> None:
        """Counts a sign of life of the main thread, without counting it as training progress."""
        self._words[_SIGNS] += 1

    def turn(self, thread_id: int, *, uses_gpu: bool) -> None:
        """Note that the thread that talks to the agent runs Python. The main thread may be in native code."""
        self._words[_MONITOR] = thread_id
        self._words[_GPU] = uses_gpu
        self._words[_TURNS] += 1

    def describe(self, activity: Activity, line: str) -> None:
        """Records what the main thread does and at which line. A long line loses its start, which is a directory."""
        size = 8 * (_LINE.stop - _LINE.start)
        self._words[_LINE] = memoryview(line.encode(errors="replace")[-200:].ljust(size, b"\0")).cast("Q")
        self._words[_ACTIVITY] = activity

    @property
    def activity(self) -> Activity:
        """What the main thread did when it was last observed."""
        if self.phase is Phase.WORKING and (self.in_plain_loop or self.wrapped):
            return _ACTIVITIES[self._words[_ACTIVITY] % len(_ACTIVITIES)]
        return Activity.UNOBSERVED

    @property
    def line(self) -> str:
        """The line of the user's code at which a stalled rank was last observed, or an empty string."""
        return bytes(self._words[_LINE]).partition(b"\0")[0].decode(errors="replace")

    def cell_of_signs(self) -> ctypes.c_uint64:
        """Returns the `signs` counter as a ctypes value, so that a C function can increment it."""
        mapping = self._words.obj
        assert isinstance(mapping, mmap.mmap | bytearray)
        return ctypes.c_uint64.from_buffer(mapping, 8 * _SIGNS)

    def open_section(self, slot: int, number: int, timeout: float, name: memoryview[int]) -> None:
        """Open a section. ``name`` is the result of ``name_words``."""
        section = _SECTIONS[slot]
        self._words[section + 2 : section + 2 + _NAME_WORDS] = name
        self._words[section + 1] = _ms(timeout)
        self._words[section] = self._words[_LAST_SECTION] = number

    def close_section(self, slot: int) -> None:
        """Close a section."""
        self._words[_SECTIONS[slot]] = 0

    def say_goodbye(self) -> None:
        """Announce the normal end of this process, so that the agent does not take its ending threads for a crash."""
        self._words[_GOODBYE] = 1

    def take_in_hand(self, what: InHand | None) -> None:
        """Records which data shard and batch the worker is processing, or None. The agent reads this after a crash."""
        self._words[_LEASE] = 0
        if what is not None:
            self._words[_BATCH], self._words[_START], self._words[_STOP] = what.batch + 1, what.start, what.stop
            self._words[_LEASE] = what.lease_id

    def set_canaries(self, thread_ids: list[int]) -> None:
        """Set the native ids of the canary threads.

        Raises:
            ValueError: there are more than `MAX_CANARIES`.
        """
        if len(thread_ids) > MAX_CANARIES:
            raise ValueError(f"the progress page has room for {MAX_CANARIES} canaries, not {len(thread_ids)}")
        for word, thread_id in zip(_CANARIES, thread_ids + [0] * MAX_CANARIES, strict=False):
            self._words[word] = thread_id

    @property
    def timeouts(self) -> Timeouts:
        """The timeouts of this worker."""
        return Timeouts(*(self._words[word] / 1_000 for word in _TIMEOUTS))

    @timeouts.setter
    def timeouts(self, value: Timeouts) -> None:
        for word, number in zip(_TIMEOUTS, value, strict=True):
            self._words[word] = _ms(number)

    @property
    def stacks(self) -> tuple[int, int]:
        """The signal at which this worker writes the stacks of its threads, and the file's descriptor; 0 for none."""
        return self._words[_STACKS_SIGNAL], self._words[_STACKS_FILE]

    @stacks.setter
    def stacks(self, value: tuple[int, int]) -> None:
        self._words[_STACKS_FILE] = value[1]
        self._words[_STACKS_SIGNAL] = value[0]

    @property
    def attached(self) -> bool:
        """Whether a worker has signed the page. Until then every field is 0.

        Raises:
            ValueError: the signature is that of another version.
        """
        return self._check_signature()

    @property
    def shared(self) -> bool:
        """Whether other processes can read this page."""
        return isinstance(self._words.obj, mmap.mmap)

    @property
    def in_hand(self) -> InHand | None:
        """The part of a data set that the worker works on."""
        words = self._words
        return InHand(words[_LEASE], words[_BATCH] - 1, words[_START], words[_STOP]) if words[_LEASE] else None

    @property
    def watched_iteration(self) -> int:
        """The iteration that a hang would end; -1 in an unwrapped loop, which belongs to none."""
        return -1 if self.in_plain_loop else self.iteration

    @property
    def got_somewhere(self) -> bool:
        """Whether the worker has made a step or worked on a shard."""
        return self._words[_PINGS] > 0 or self._words[_LEASE] > 0

    @property
    def identity(self) -> Identity | None:
        """The worker that this page belongs to; None if no fork server has created the page."""
        text = bytes(self._words[_NAMES:])[: self._words[_NAMES_BYTES]]
        if not text:
            return None
        door, job, member, incarnation = text.decode(errors="surrogateescape").split("\0")
        return Identity(door, job, member, incarnation, *self._words[_PID:_NAMES_BYTES])

    @property
    def launched(self) -> list[ListedRank]:
        """The worker's descendants that are ranks of the latest run.

        They update this list themselves, one at a time.
        """
        mask, words = (1 << _FIELD_BITS) - 1, itertools.takewhile(bool, map(self._words.__getitem__, _LAUNCHED))
        return [ListedRank(word >> 2 * _FIELD_BITS, word >> _FIELD_BITS & mask, word & mask) for word in words]

    @launched.setter
    def launched(self, ranks: Sequence[ListedRank]) -> None:
        words = [(pid << _FIELD_BITS | page) << _FIELD_BITS | rank for pid, page, rank in ranks]
        for place, word in itertools.zip_longest(_LAUNCHED, words, fillvalue=0):
            self._words[place] = word

    @property
    def snapshots(self) -> KeptSnapshots | None:
        """The snapshot status of the current run; None unless this worker is its rank 0."""
        is_set, in_memory, on_other_host, microseconds, millionths, *flags, left, state, memory = map(
            self._words.__getitem__, _SNAPSHOTS
        )
        numbers = in_memory - 1, on_other_host - 1, microseconds / 1e6, min(millionths / 1e6, 1.0)
        kept = KeptSnapshots(*numbers, *map(bool, flags))
        return kept._replace(next_save=left - 1, state_bytes=state, memory_bytes=memory) if is_set else None

    @snapshots.setter
    def snapshots(self, kept: KeptSnapshots | None) -> None:
        if kept is not None:
            words = kept.in_memory + 1, kept.on_other_host + 1, round(kept.seconds * 1e6), round(kept.share * 1e6)
            flags = kept.has_room, kept.wants_copies, kept.has_room_for_copies
            later = kept.next_save + 1, kept.state_bytes, kept.memory_bytes
            for word, value in zip(_SNAPSHOTS[1:], (*words, *flags, *later), strict=True):
                self._words[word] = value
        self._words[_SNAPSHOTS[0]] = kept is not None

    @property
    def is_between_loops(self) -> bool:
        """Whether the worker uses ``track`` or the wrapper, and is currently outside the monitored code."""
        return (self.tracked or self.wrapped) and self.phase == Phase.OUTSIDE

    @property
    def phase(self) -> Phase:
        """The present phase of the worker's wrapper."""
        return _PHASES[min(self._words[_PHASE], len(_PHASES) - 1)]

    @property
    def sections(self) -> tuple[OpenSection, ...]:
        """The open sections. One that is being opened or closed right now may be missing."""
        found = []
        for section in _SECTIONS:
            number = self._words[section]
            if number:
                name = bytes(self._words[section + 2 : section + 2 + _NAME_WORDS])
                opened = OpenSection(
                    number, self._words[section + 1] / 1_000, name.rstrip(b"\0").decode(errors="replace")
                )
                if self._words[section] == number:
                    found.append(opened)
        return tuple(found)

    @property
    def canaries(self) -> tuple[int, ...]:
        """The native thread ids of the canaries."""
        return tuple(self._words[word] for word in _CANARIES if self._words[word])

    def _check_signature(self) -> bool:
        signature = self._words[_SIGNED]
        if signature not in (0, _SIGNATURE):
            raise ValueError(
                f"this progress page has magic {signature >> 8:#x} and version {signature & 0xFF}, expected "
                f"are {_MAGIC:#x} and {_VERSION}: install the same seamark for the job and the agent"
            )
        return signature == _SIGNATURE


_written_here: weakref.WeakSet[ProgressPage] = weakref.WeakSet()


def _private_words() -> memoryview[int]:
    return memoryview(bytearray(PAGE_SIZE)).cast("Q")


def _writable_words(environ: Mapping[str, str]) -> memoryview[int]:
    number = environ.get(PROGRESS_FD, "")
    if not number.isdecimal():
        return _private_words()
    fd = int(number)
    try:
        target = os.readlink(f"/proc/self/fd/{fd}")
    except OSError:
        return _private_words()
    # Programs that the worker starts inherit the variable, and there the number may belong to another file.
    if not target.startswith(f"/memfd:{MEMFD_NAME} "):
        return _private_words()
    words = memoryview(mmap.mmap(fd, PAGE_SIZE)).cast("Q")
    if words[_OWNER] not in (0, os.getpid()):
        return _private_words()
    return words


def _detach_after_fork() -> None:
    # A forked process, such as a DataLoader's worker, must not report progress or a normal end for its parent.
    for page in _written_here:
        page._words = _private_words()
        # It must not save its parent's checkpoint either.
        page.at_ping = page._refuse


os.register_at_fork(after_in_child=_detach_after_fork)
