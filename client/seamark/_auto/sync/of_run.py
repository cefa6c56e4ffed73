"""`Travel`, by which the run of one process restores its outputs, and describes them to the sender."""

from __future__ import annotations

import contextlib
import math
import os
import time
from collections import defaultdict
from collections.abc import Sequence
from typing import TYPE_CHECKING

from seamark._auto.files import spelling
from seamark._auto.files.appends import Appends
from seamark._auto.files.aside import EVENTS
from seamark._auto.files.journal import Journal, ancestors
from seamark._auto.files.outputs import Outputs
from seamark._auto.files.write_log import WriteLog
from seamark._auto.files.writers.databases import COMPANIONS
from seamark._auto.files.writers.open_files import open_for_writing
from seamark._auto.files.writers.writings import Writings
from seamark._auto.record import finished
from seamark._auto.record.events import Event, RunRecord, Writing, Wrote, only
from seamark._auto.record.names import checksum
from seamark._auto.record.outside import left_behind
from seamark._auto.sync import choice, compile_cache, secret_files
from seamark._auto.sync.arrival import Arrival, own_place
from seamark._auto.sync.ledger import Ledger, Mark
from seamark._auto.sync.lists import Moment
from seamark._auto.sync.order import OutputOrder
from seamark._auto.sync.parcels import Parcel, newest_parcels, with_whole_record
from seamark._auto.sync.restoring import FileKnowledge
from seamark._auto.sync.sending import LOGS, Sender
from seamark._auto.sync.whereabouts import FileWhereabouts
from seamark._base.environment import AUTO_RESUME, JOB_FILES, LOOPS_DIRECTORY
from seamark._base.job_settings import COPY_OUTPUTS, EXCLUDE_OUTPUTS, INCLUDE_OUTPUTS
from seamark._base.urls import is_url
from seamark._engine.prefetching import parcels_of_hosts
from seamark._torch.compilers import named_caches
from seamark._worker.host import launched
from seamark._worker.host.host_memory import HostMemory
from seamark._worker.shell.logs import ShellLog

if TYPE_CHECKING:
    from seamark._state.schema import Metadata

TRAVELS = "outputs travel"
"""The name of the `Note` that says that a job of the run sends its outputs with its checkpoints."""
DATABASES = (".db", ".sqlite", ".sqlite3")
"""The endings of the databases that libraries keep open. SQLite recovers from a write that was cut off."""
TEXTS = (".csv", ".err", ".jsonl", ".out", ".tsv", ".txt")
"""The endings of the files to which a monitor or a shell prints. Each beginning of such a file is of use."""


class Travel:
    """The outputs of this process's run, as far as they travel. Create it before the script runs.

    Args:
        area: the name of the record's area in the job's memory.
        number: the number of this process's set of ranks.
        command: the script and its arguments.

    Attributes:
        order: what the sender needs to know. It is complete once a training loop has begun.
        is_on: whether the job's outputs travel. It is known once a training loop has begun.
        has_ended: whether the script has ended, so that only the final outputs are sent.
        local_ranks: the ranks on this host.
        compile_cache: the host's compile cache, if that travels.
    """

    def __init__(self, record: RunRecord, area: str, number: int, command: Sequence[str]) -> None:
        self._command = command
        self._record, working = record, record.roots["."]
        self._arrival: Arrival | None = None
        self.is_on = self.has_ended = False
        self.local_ranks: list[int] = []
        self.ledger = Ledger(launched.job_memory() or HostMemory.private(), number)
        self.ledger.mark(Mark(int(record.restarts), trains=False, at=time.time()))
        self.order = OutputOrder("", working, area, dict(record.roots), record.program, number)
        self.order.seed, self.order.copies_all = os.environ.get(AUTO_RESUME, ""), bool(COPY_OUTPUTS.read())
        self.order.environ = {LOOPS_DIRECTORY: os.environ.get(LOOPS_DIRECTORY, "")}
        self.order.excluded = EXCLUDE_OUTPUTS.read()
        self.order.included = [self._named(path) for path in INCLUDE_OUTPUTS.read()]
        self.order.script_folder = os.path.dirname(self._real(command[0]))
        self.order.job_checksum = checksum(record.job)
        of_job = [*filter(None, os.environ.get(JOB_FILES, "").split(os.pathsep)), "/proc/self/fd/1", "/proc/self/fd/2"]
        # A restored version would take the name from the file that ``tee`` has open.
        if log := ShellLog.find():
            of_job.append(log.path)
        self.order.foreign = [*map(self._real, of_job)]
        if not launched.is_below_launcher():
            self.order.keeper = os.getppid()
        self._is_wanted = COPY_OUTPUTS.read() is not False
        keeps = self.order.sends_compile_cache = bool(compile_cache.setting(os.environ))
        self.compile_cache = compile_cache.CompileCache(self.ledger.memory, number) if keeps else None

    @property
    def write_log(self) -> WriteLog:
        """The log to which this process adds the paths that it writes."""
        return self.ledger.write_log if self._is_wanted else WriteLog()

    @property
    def has_arrived(self) -> bool:
        """Whether outputs were looked for, so that the run resumes only from a step whose files are here."""
        return self._arrival is not None

    def restore(self, directory: str, states: Sequence[str], earlier: list[Event]) -> None:
        """Restores the outputs of the run in ``directory``. ``states`` has each training's state directory."""
        if self._is_wanted and states:
            order = self.order
            knowledge = knowledge_in(earlier, self._record)
            adopt = Appends(self._record).adopt
            self._arrival = Arrival(
                self.ledger,
                directory,
                order.working,
                knowledge,
                order.included,
                adopt,
                order.job_checksum,
                moved=order.moved,
                left_behind=left_behind(order.roots, earlier),
            )
            words = (word.rpartition("=")[2] for word in self._command[1:])
            named = [os.path.abspath(word) for word in words if word and "\0" not in word]
            order.directory = directory
            host, hosts = own_place(os.environ)
            ranks = launched.ranks_of_host(int(os.environ.get("RANK", "0"))) if hosts > 1 else None
            whereabouts = FileWhereabouts(self._record, earlier, order, host, ranks)
            # Only a script of a command can be left out. Any other resumes from a state.
            has_ended = finished.has_ended(earlier) and launched.is_below_launcher()
            self._arrival.restore(states, named, whereabouts, lambda: self._find_parcels(earlier), has_ended=has_ended)

    def _find_parcels(self, earlier: list[Event]) -> list[Parcel]:
        """Returns the parcels of the hosts whose place this one takes, from the memory of all hosts."""
        if all(event.job != self._record.job for event in earlier):
            return []
        host, hosts = own_place(os.environ)
        kept = self.ledger.parcels

        def is_wanted(name: str) -> bool:
            owner = kept.host_of(name)
            return owner is not None and owner % hosts == host

        found = [data for name, data in kept.offered().items() if is_wanted(name)]
        found += parcels_of_hosts(self.order.number, is_wanted)
        return with_whole_record(newest_parcels(found).values(), earlier)

    def step_of_files(self, training: int) -> int | None:
        """Returns the last step of a training loop for which this host has the files; None if it has those of all."""
        return choice.last_step_with_files(self.ledger.restored().limit, training)

    def adopt(self, directory: str, paths: Sequence[str]) -> None:
        """Makes files that no job of the run in ``directory`` has written travel with it."""
        with self.ledger.locked():
            held = self.ledger.holdings(directory)
            held.unsent += paths
            self.ledger.keep(held)

    def waits_for(self, path: str) -> bool:
        """Whether `before_write` has anything to restore for ``path``."""
        return bool(self._arrival and self._arrival.roots_waiting_for(path))

    def before_write(self, path: str) -> None:
        """Restores an output directory outside of the working directory, when the script first writes to it."""
        if self._arrival:
            self._arrival.before_write(path)

    def begin_training(self, directory: str, output: str, since: float) -> list[str]:
        """Notes a training loop of the run in ``directory``, and returns the directories whose outputs travel.

        Args:
            output: a trainer's output directory, or an empty string.
            since: when the script has entered the loop.
        """
        self.order.directory = directory
        if not self._is_wanted:
            return []
        self.note_environment()
        if output and not is_url(output):
            self.order.named.append(folder := self._named(output, os.getcwd()))
            self.before_write(folder)
        record = self._record
        self.ledger.mark(Mark(int(record.restarts), trains=True, at=since, updated_at=time.time()))
        events = record.read(only_host=True)
        # The record counts what the loop has written before its first update as the setup code's.
        for event in only(Wrote, events):
            is_of_loop = record.is_present(event) and event.rank == record.rank and event.at > round(since, 3)
            if is_of_loop and not event.stage and event.kind not in ("directory", "link"):
                path = record.absolute(event.path)
                self.write_log.add("linked" if os.path.islink(path) else "wrote", path)
        if self._arrival is None:
            Arrival(self.ledger, directory, self.order.working).begin_without_outputs()
        places = self.order.places(Journal(events, record.absolute))
        return [path for path, travels in places.items() if travels]

    def note_environment(self) -> None:
        """Notes the secrets and the compilers' caches that the variables name now, which the script may have set."""
        order = self.order
        order.caches = sorted({*order.caches, *named_caches().values()})
        order.secrets = sorted({*order.secrets, *secret_files.values_in(dict(os.environ), self._command)})

    def lift_limit(self) -> None:
        """Notes that the run trains on, so that this host has the files of each further step."""
        if self._arrival:
            self._arrival.lift_limit()

    def resume(self, moment: Moment, saved: Metadata, outputs: Outputs) -> None:
        """Fits the restored outputs to the state ``saved`` of ``moment``. Call it before ``Outputs.resume``."""
        if self._arrival is None:
            return
        record, journal, ranks = self._record, outputs.journal, defaultdict[str, set[int]](set)
        for event in only(Wrote, record.read()):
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

        def cut(path: str, size: int, restored: int) -> None:
            outputs.aside.step = moment[1]
            if not size and path in later and path not in open_for_writing():
                outputs.aside.remove(path)
            elif ranks[path] <= {record.rank}:
                outputs.aside.cut(path, size, os.path.getsize(path), repeated_from=restored)

        outputs.log_rewind.named_as_lost = self._arrival.resume(moment, logs, cut)

    def send_final(self, step: int) -> list[str]:
        """Sends the outputs of the finished script, and returns warnings. Raises an OSError if that fails."""
        if not self.is_on:
            return []
        self.note_environment()
        return Sender(self.ledger.memory).send(self.order, step, is_final=True)

    def _named(self, path: str, start: str = "") -> str:
        """Returns the path by which the run knows a folder that the user has named."""
        given = os.path.join(start or self.order.working, os.path.expanduser(path))
        with contextlib.suppress(ValueError):
            spelling.learn_from_write(given, self._record)
            return spelling.spelled(given)
        return given

    def _real(self, path: str) -> str:
        with contextlib.suppress(ValueError):
            return os.path.realpath(os.path.join(self._record.roots["."], os.path.expanduser(path)))
        return path


def knowledge_in(earlier: list[Event], record: RunRecord) -> FileKnowledge:
    """Returns what the events of a run's earlier attempts say about its files."""
    journal = Journal(earlier, record.absolute)
    updated = {record.absolute(each.path) for each in only(Writing, earlier) if each.is_own or each.is_new}

    def is_log(path: str) -> bool:
        first = journal.first.get(path)
        return journal.is_log(path) or (first is not None and first.kind == "text" and not path.endswith(".json"))

    def is_exclusive(path: str) -> bool:
        # The user may keep a file in an output folder too.
        if (first := journal.first.get(path)) is None:
            return path in updated
        is_made = any(each.is_new for each in map(journal.first.get, (path, *ancestors(path))) if each)
        return is_made or first.kind != "text" or path in journal.marks["log"]

    streams = Writings(record, earlier, "stream").earlier
    in_place = Writings(record, earlier, "update").earlier

    def may_be_open(path: str) -> bool:
        if path in streams:
            # The ladder knows of an open stream. A closed one counts as complete, which its copy is not.
            return not streams[path].is_over
        # A snapshot waits for the script's saves, so a later step has begun this one.
        is_of_script = path in journal.first or path in in_place
        return is_of_script or path.endswith((*LOGS, *TEXTS, *DATABASES, *COMPANIONS)) or EVENTS in path

    return FileKnowledge(is_log, is_exclusive, may_be_open)
