"""`Travel`, by which the run of one process restores its outputs, and describes them to the sender."""

from __future__ import annotations

import contextlib
import math
import os
import time
from collections import defaultdict
from collections.abc import Sequence
from typing import TYPE_CHECKING

from seamark._auto.files.journal import Journal
from seamark._auto.files.logs import Tails
from seamark._auto.files.outputs import Outputs
from seamark._auto.files.writers.databases import COMPANIONS
from seamark._auto.files.writers.open_files import open_for_writing
from seamark._auto.files.writers.writings import Writings
from seamark._auto.record.events import RunRecord, Writing, Wrote, only
from seamark._auto.sync import compile_cache
from seamark._auto.sync.arrival import Arrival
from seamark._auto.sync.ledger import Ledger
from seamark._auto.sync.lists import Moment
from seamark._auto.sync.sending import OutputOrder, Sender
from seamark._base.environment import AUTO_RESUME, JOB_FILES, LOOPS_DIRECTORY
from seamark._base.exceptions import RestartAbort
from seamark._base.job_settings import COPY_OUTPUTS, EXCLUDE_OUTPUTS, INCLUDE_OUTPUTS
from seamark._base.urls import is_url
from seamark._torch.compilers import named_caches
from seamark._worker.connection.notices import some
from seamark._worker.host import launched
from seamark._worker.host.host_memory import HostMemory

if TYPE_CHECKING:
    from seamark._state.schema import Metadata

TRAVELS = "outputs travel"
"""The name of the `Note` that says that a job of the run sends its outputs with its checkpoints."""
OF_THE_SYSTEM = ["/etc", "/home", "/opt", "/root", "/run", "/tmp", "/usr", "/var"]
"""What is not searched for outputs if the working directory is the root, as in many containers."""


class Travel:
    """The outputs of this process's run, as far as they travel. Create it before the script runs.

    Args:
        area: the name of the record's area in the job's memory.
        number: the number of this process's set of ranks.

    Attributes:
        order: what the sender needs to know. It is complete once a training loop has begun.
        is_on: whether the job's outputs travel. It is known once a training loop has begun.
        description: in rank 0, the sentence that says which outputs travel, if any do.
        has_ended: whether the script has ended, so that only the final outputs are sent.
        local_ranks: the ranks on this host.
        compile_cache: the host's compile cache, if that travels.
    """

    def __init__(self, record: RunRecord, area: str, number: int) -> None:
        self._record, working = record, record.roots["."]
        self._arrival: Arrival | None = None
        self._allowed: set[str] = set()
        self.is_on = self.has_ended = False
        self.description = ""
        self.local_ranks: list[int] = []
        self.ledger = Ledger(launched.job_memory() or HostMemory.private(), number)
        self.ledger.mark(int(record.restarts), time.time(), trains=False)
        self.order = OutputOrder("", working, area, dict(record.roots), record.program, number)
        self.order.seed, self.order.copies_all = os.environ.get(AUTO_RESUME, ""), bool(COPY_OUTPUTS.read())
        self.order.environ = {LOOPS_DIRECTORY: os.environ.get(LOOPS_DIRECTORY, "")}
        self.order.excluded = EXCLUDE_OUTPUTS.read()
        self.order.included = [self._real(path) for path in INCLUDE_OUTPUTS.read()]
        of_job = [*filter(None, os.environ.get(JOB_FILES, "").split(os.pathsep)), "/proc/self/fd/1", "/proc/self/fd/2"]
        self.order.foreign = [*map(self._real, of_job)]
        self.order.foreign += OF_THE_SYSTEM * (working == "/")
        if not launched.is_below_launcher():
            self.order.keeper = os.getppid()
        self._is_wanted = COPY_OUTPUTS.read() is not False
        keeps = self.order.sends_compile_cache = bool(compile_cache.setting(os.environ))
        self.compile_cache = compile_cache.CompileCache(self.ledger.memory, number) if keeps else None

    @property
    def has_arrived(self) -> bool:
        """Whether outputs were looked for, so that `resume` names what is missing."""
        return self._arrival is not None

    def restore(self, directory: str, states: Sequence[str], command: Sequence[str]) -> None:
        """Restores the outputs of the run in ``directory``. ``states`` has each training's state directory."""
        if self._is_wanted and states:
            adopt = Tails(self._record).adopt
            self._arrival = Arrival(self.ledger, directory, self.order.working, self.order.included, adopt)
            words = (word.rpartition("=")[2] for word in command[1:])
            self._arrival.restore(states, [self._real(word) for word in words if "/" in word])
            self._refuse_other_files()

    def step_of_files(self, training: int) -> int | None:
        """Returns the step of the files that this host, as one of several, has restored and not yet trained with."""
        restored = self.ledger.restored()
        if restored.resumed_at or not restored.sizes or not restored.place or restored.place[1] == 1:
            return None
        return min((step for number, step in filter(None, restored.moments) if number == training), default=None)

    def adopt(self, directory: str, paths: Sequence[str]) -> None:
        """Makes files that no job of the run in ``directory`` has written travel with it."""
        with self.ledger.locked():
            held = self.ledger.holdings(directory)
            held.unsent += paths
            self.ledger.keep(held)

    def before_write(self, path: str) -> None:
        """Restores an output directory outside of the working directory, when the script first writes to it."""
        if self._arrival:
            self._arrival.before_write(path)
            self._refuse_other_files()

    def _refuse_other_files(self) -> None:
        """Raises RestartAbort if another file has the name of a log or database that the resumed run would continue."""
        assert self._arrival is not None
        if not (paths := [path for path in self._arrival.in_the_way if path not in self._allowed]):
            return
        self._allowed.update(paths)
        journal = Journal(events := self._record.read(), self._record.absolute)
        # A file that was older than the run may be part of each machine's image.
        made = {path for path, each in journal.first.items() if each.is_new and each.kind == "text"}
        continued = {path for path in made if journal.is_changed_after(path, 0)}
        continued |= {self._record.absolute(each.path) for each in only(Writing, events) if each.is_own}
        if taken := sorted(map(os.path.relpath, continued.intersection(paths))):
            raise RestartAbort(
                f"other files have the names of the run's {some(taken, ', ')}, and the resumed script would change "
                "them. To resume the run, move them away. To start again, use --from-scratch"
            )

    def begin_training(self, directory: str, output: str, since: float) -> list[str]:
        """Notes a training loop of the run in ``directory``, and returns the directories whose outputs travel.

        Args:
            output: a trainer's output directory, or an empty string.
            since: when the script has entered the loop.
        """
        self.order.directory = directory
        if not self._is_wanted:
            return []
        self.note_caches()
        if output and not is_url(output):
            self.order.own.append(self._real(output))
            self.before_write(self._real(output))
        self.ledger.mark(int(self._record.restarts), since, trains=True)
        if self._arrival is None:
            Arrival(self.ledger, directory, self.order.working).begin_without_outputs()
        return self.order.directories(Journal(self._record.read(only_host=True), self._record.absolute))

    def note_caches(self) -> None:
        """Notes where the compilers' caches are now. They are no outputs, even if they are in the working directory."""
        self.order.caches = sorted({*self.order.caches, *named_caches().values()})

    def start_over(self) -> None:
        """Notes that the run has no state of its own."""
        if self._arrival:
            self._arrival.forget_losses()

    def resume(self, moment: Moment, saved: Metadata, outputs: Outputs) -> None:
        """Fits the restored outputs to the state ``saved`` of ``moment``. Call it before ``Outputs.resume``."""
        if self._arrival is None:
            return
        record, journal, ranks = self._record, outputs.journal, defaultdict[str, set[int]](set)
        for event in only(Wrote, events := record.read()):
            # Ranks of different hosts write different files under one name.
            ranks[record.absolute(event.path)].update({event.rank}.intersection(self.local_ranks))
        # A log that began after the snapshot has no size in it.
        later = {
            path for path, each in journal.first.items() if each.is_new and each.at > saved.get("taken_at", math.inf)
        }
        logs = {
            path: 0 for path in later & (journal.marks["log"] | journal.marks["table"]) if record.rank in ranks[path]
        }
        logs |= {record.absolute(path): size for path, size in saved.get("logs", {}).items()}
        # A stream that the script has closed since counts as complete, which its copy is not.
        named = {path for path, each in Writings(record, events, "stream").earlier.items() if not each.is_over}
        named |= {path + end for path in Writings(record, events, "update").earlier for end in ("", *COMPANIONS)}

        def cut(path: str, size: int, restored: int) -> None:
            outputs.aside.step = moment[1]
            if not size and path in later and path not in open_for_writing():
                outputs.aside.remove(path)
            elif ranks[path] <= {record.rank}:
                outputs.aside.cut(path, size, os.path.getsize(path), repeated_from=restored)

        outputs.logs.named_as_lost = self._arrival.resume(
            moment, logs, cut, lambda path: path in named or journal.is_log(path) or path.endswith(".log")
        )

    def send_final(self, step: int) -> list[str]:
        """Sends the outputs of the finished script, and returns warnings. Raises an OSError if that fails."""
        return Sender(self.ledger.memory).send(self.order, step, is_final=True) if self.is_on else []

    def _real(self, path: str) -> str:
        with contextlib.suppress(ValueError):
            return os.path.realpath(os.path.join(self._record.roots["."], os.path.expanduser(path)))
        return path
