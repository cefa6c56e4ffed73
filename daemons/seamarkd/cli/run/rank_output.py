"""Prints the ranks' output while ``seamark run`` follows their job, byte for byte as torchrun would.

Repeated tracebacks are shortened, and those of ``BadStep`` and of a lost peer are omitted. A background thread reads
the logs, so a slow consumer of the output delays neither the ranks nor the daemons.
"""

from __future__ import annotations

import itertools
import os
import re
import select
import stat
import threading
import time
from collections.abc import Callable
from contextlib import closing, suppress
from typing import NamedTuple

from seamark._base.shortening import NOTE_IN_LOG
from seamark._failures.kinds import PEER_IS_GONE
from seamark._protocol.messages import JobStatus
from seamarkd.agent.host.log_reading import Piece
from seamarkd.cli.rank_logs import Log, RankLogs
from seamarkd.cli.run.nonblocking_output import drain_stderr, write_all
from seamarkd.cli.run.shown_ranks import STDERR, STDOUT, ShownRanks, Streams
from seamarkd.common.detectors import BAD_STEP
from seamarkd.common.jobs import ENDED, LATE

NOTE = re.compile(NOTE_IN_LOG.encode() + rb".*\n")
"""Matches a Seamark warning in a rank's log. It is filtered out, since ``seamark run`` prints it once for all ranks."""
FREED_SEMAPHORES = re.compile(
    rb"/[^\s:]*/resource_tracker\.py:\d+: .* \d+ leaked semaphore objects .*\n(?:  warnings\.warn\(.*\n)?"
)
"""Matches Python's warning that it has freed the semaphores of a killed process. A restart or a stop causes it."""
LOST_STORE = re.compile(
    rb"(?:\[rank\d+\]:)?\[W[^\]\n]* TCPStore\.cpp:\d+\] \[c10d\] \w+ failed on .*\n"
    rb"Exception raised from .*\n(?:frame #\d+: .*\n|<omitting python frames>\n)+\n?"
)
"""Matches torch's C++ backtrace for a thread that waits in a store whose host has ended, as Seamark's threads do."""
HANG_STACKS = re.compile(rb'seamark: rank \d+: .*; all threads, innermost calls first:\n(?:(?:Thread |  File ").*\n)+')
"""Matches the stacks that each rank logs at a hang. The job's own line names the place that the ranks wait for."""
POLL = 0.1
POLL_PER_LOG = 0.002
"""Seconds added to the polling interval for each log file."""
TAIL_BYTES = 4_096
"""Enough of the output to recognize a prompt, with the text that a debugger draws after it."""
AFTER_SIGNAL = 3.0
"""Seconds for which the command waits for the reader of its output after SIGINT or SIGTERM."""
LINE_START = re.compile(rb"(?<=\n)(?=[^\r])|(?<=\r)(?=[^\r\n])")
_RANK = rb"(?:\[rank\d+\]: )?"
OF_THE_RANK = re.compile(rb'(?m)^%b(?:Original |  File "[^"\n]*/site-packages/)?' % _RANK)
"""Matches the parts of a traceback that vary: the prefixes of torch, and the host's site-packages path."""
TRACEBACK = re.compile(
    rb"%b(?:Original )?Traceback \(most recent call last\):\n(?:%b .*\n)*(?:(?P<error>.*)\n|.*\Z)" % (_RANK, _RANK)
)
"""Matches a Python traceback. The ``error`` group is None if the text ends partway through the traceback."""
LONGEST_TRACEBACK = 100_000
TRACEBACKS_KEPT = 100
SAME_EVENT = 10.0
"""Seconds within which the same exception on several ranks counts as one event."""


class Raised(NamedTuple):
    """A traceback without its `OF_THE_RANK` parts, the time at which it was printed, and the ranks that had it."""

    traceback: bytes
    at: float
    ranks: set[int]


class Tracebacks:
    """Shortens a traceback that was printed before, by any rank, to the line with its exception.

    If other ranks raise the very same exception right after it, that is one event, and they get no line. With
    ``shows_each_rank``, they do.
    """

    def __init__(self, *, shows_each_rank: bool = False) -> None:
        self._same_event = 0.0 if shows_each_rank else SAME_EVENT
        self._errors: dict[bytes, str] = {}
        """The latest exception of each printed traceback, by its calls and the exception's name."""
        self._latest = Raised(b"", 0.0, set())

    def has_shown(self, error: str) -> bool:
        """Returns whether a traceback that ends with the line ``error`` has been printed."""
        return bool(error) and error in [*self._errors.values()]

    def split(self, text: bytes, rank: int, now: float) -> tuple[bytes, bytes]:
        """Splits the output of ``rank`` into the text to print now, and an incomplete last traceback to hold back."""
        parts, done, end = [], 0, len(text)
        for found in TRACEBACK.finditer(text) if b"Traceback" in text else ():
            if len(found[0]) > LONGEST_TRACEBACK:
                continue
            if found["error"] is None:
                end = found.start()
            elif self._is_only_consequence(found["error"]):
                parts.append(text[done : found.start()])
                done = found.end()
            else:
                # The message is always printed. It may differ each time, by an address or the id of a request.
                error = OF_THE_RANK.sub(b"", found["error"])
                calls = OF_THE_RANK.sub(b"", text[found.start() : found.start("error")]) + error.partition(b":")[0]
                if self._is_shared(calls + error, rank, now):
                    parts.append(text[done : found.start()])
                    done = found.end()
                elif calls in self._errors:
                    parts += [text[done : found.start()], found["error"], b" (traceback as above)\n"]
                    done = found.end()
                if calls in self._errors or len(self._errors) < TRACEBACKS_KEPT:
                    self._errors[calls] = error.decode(errors="replace")
        return b"".join([*parts, text[done:end]]), text[end:]

    def _is_only_consequence(self, line: bytes) -> bool:
        """Whether an exception only triggers a rollback or follows the end of a peer. The job's own line says that."""
        error = OF_THE_RANK.sub(b"", line).decode(errors="replace")
        return error.startswith(BAD_STEP) or bool(PEER_IS_GONE.search(error))

    def _is_shared(self, traceback: bytes, rank: int, now: float) -> bool:
        """Records an exception, and returns whether it belongs to the one that was printed last."""
        latest = self._latest
        is_shared = traceback == latest.traceback and rank not in latest.ranks and now - latest.at < self._same_event
        if is_shared:
            latest.ranks.add(rank)
        else:
            self._latest = Raised(traceback, now, {rank})
        return is_shared


class Lines:
    """Interleaves the output of several ranks in one file or terminal, and adds their line prefixes."""

    def __init__(self) -> None:
        self._last = b"\n"
        self._writer = (0, b"")
        self.tail = b""
        """The last bytes that the ranks have written."""

    @property
    def unfinished(self) -> bool:
        """Whether the last line has no end yet, like a progress bar or a prompt."""
        return self._last != b"\n"

    def end(self) -> bool:
        """Marks the current line as ended, and returns whether the caller must write a newline before its own text."""
        unfinished, self._last = self.unfinished, b"\n"
        return unfinished

    def add(self, rank: int, prefix: bytes, text: bytes) -> bytes:
        """Returns a rank's ``text`` with line prefixes added. A prefixed line never mixes output of several ranks."""
        before, self._writer = self._writer, (rank, prefix)
        newline = b"\n" if before != self._writer and (prefix or before[1]) and self.end() else b""
        last, self._last, self.tail = self._last, text[-1:], (self.tail + text[-TAIL_BYTES:])[-TAIL_BYTES:]
        return newline + (LINE_START.sub(lambda _: prefix, last + text)[1:] if prefix else text)


class RankOutput:
    """Prints the logs of a job, from ``begin`` to ``finish``.

    Attributes:
        screen: the lines on stderr, where the command's own lines go, too.
        tracebacks: the tracebacks that were printed to ``screen``.
    """

    def __init__(self, logs: RankLogs, shown: ShownRanks) -> None:
        self._logs = logs
        self._shown = shown
        self.screen = Lines()
        self.tracebacks = Tracebacks(shows_each_rank=shown.tee != Streams())
        self._held: dict[tuple[int, int, str], bytes] = {}
        """Incomplete tracebacks by (stream, rank, prefix). Each is printed once a poll adds nothing to it."""
        self._lines = {STDERR: self.screen, STDOUT: self.screen if streams_are_joined() else Lines()}
        self._before_first: Callable[[], None] | None = None
        self._printed_at = 0.0
        self._ended = threading.Event()
        self._thread = threading.Thread(target=self._print, name="seamark-rank-output", daemon=True)

    def prepare(self) -> None:
        """Skips existing log content, which belongs to an earlier run. Call it before submitting the job."""
        self._logs.skip_existing()

    def begin(self, status: JobStatus, before_first: Callable[[], None]) -> None:
        """Starts printing. ``before_first`` is called, by another thread, before the first text on the screen."""
        self._before_first = before_first
        self._logs.begin(time.time() - status.running_for - (LATE if status.state in ENDED else 0.0))
        self._thread.start()

    def finish(self, in_a_hurry: Callable[[], bool]) -> list[str]:
        """Prints the remaining output, and returns the reasons why some may be missing.

        Like torchrun, it waits for a reader that pauses, such as ``less``, unless the command is ``in_a_hurry``.
        """
        if self._thread.ident is None:
            self._logs.close()
            return []
        began = time.monotonic()
        is_file = stat.S_ISREG(os.fstat(STDOUT).st_mode)
        self._ended.set()
        while self._thread.is_alive():
            # A file takes the rest soon, but a terminal may scroll for hours.
            waits_since = max(began, self._printed_at) if is_file else began
            if in_a_hurry() and time.monotonic() > waits_since + AFTER_SIGNAL:
                return ["printing it took too long"]
            self._thread.join(POLL)
        return self._logs.missing

    def _print(self) -> None:
        with closing(self._logs):
            last = False
            while not last:
                last = self._ended.wait(POLL + POLL_PER_LOG * len(self._logs))
                before = self._held.copy()
                for log, deleted, piece in self._logs.new_pieces(self._shown.includes, last=last):
                    self._print_piece(log, deleted, piece)
                for writer in [writer for writer, text in self._held.items() if last or text == before.get(writer)]:
                    self._write(*writer, self._held.pop(writer))

    def _print_piece(self, log: Log, deleted: int, piece: Piece) -> None:
        if deleted:
            note = f"{deleted:,} bytes of rank {log.rank} are left out: they were not read while there was room"
            self._write(STDERR, log.rank, "seamark: ", f"{note}. A file takes output faster\n".encode())
        parts = itertools.pairwise([0, *piece.stream_changes, len(piece.data)])
        for stream, (begin, end) in zip(itertools.cycle((STDOUT, STDERR)), parts):
            prefix = self._shown.prefix(log.rank, stream)
            if prefix is not None and begin < end:
                writer, text = (stream, log.rank, prefix), NOTE.sub(b"", piece.data[begin:end])
                if b"leaked semaphore" in text:
                    text = FREED_SEMAPHORES.sub(b"", text)
                if b"innermost calls first" in text:
                    text = HANG_STACKS.sub(b"", text)
                if b"TCPStore.cpp" in text:
                    text = LOST_STORE.sub(b"", text)
                if self._lines[stream] is self.screen:
                    text = self._held.get(writer, b"") + text
                    text, self._held[writer] = self.tracebacks.split(text, log.rank, time.monotonic())
                self._write(*writer, text)

    def _write(self, stream: int, rank: int, prefix: str, text: bytes) -> None:
        if not text:
            return
        lines = self._lines[stream]
        if lines is self.screen and self._before_first is not None:
            self._before_first()
            self._before_first = None
            drain_stderr()
        text = lines.add(rank, os.fsencode(prefix), text)
        # The reader of this stream may have ended, or its disk may be full. The other stream is unaffected.
        with suppress(OSError):
            while text:
                # Small writes show that a slow reader still reads. They end with a line, because others write here too.
                size = text.rfind(b"\n", 0, select.PIPE_BUF) + 1 or select.PIPE_BUF
                write_all(stream, text[:size])
                text, self._printed_at = text[size:], time.monotonic()


def streams_are_joined() -> bool:
    """Whether stdout and stderr of this command are the same terminal, pipe or file."""
    return os.path.sameopenfile(STDOUT, STDERR)
