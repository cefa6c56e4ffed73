"""Makes a resumed Lightning run write the same files as an uninterrupted run.

A new trainer would log to a new ``version_N``, overwrite its ``metrics.csv``, and append ``-v1`` to the name of a
checkpoint that a repeated step rewrites. The original names are needed before a snapshot can be loaded, so they are
stored in the run record.
"""

from __future__ import annotations

import contextlib
import csv
import itertools
import os
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from seamark._auto.adapters.attaching import is_on
from seamark._auto.files.aside import Aside
from seamark._auto.files.spelling import spelled
from seamark._auto.record.events import RunRecord
from seamark._auto.record.names import checksum
from seamark._auto.run.script_run import current_run
from seamark._auto.trainers.adapter import TrainerAdapter
from seamark._auto.trainers.lightning.loop import (
    custom_loggers,
    has_writer,
    open_without_deleting,
    package_of,
    set_version,
    trained_batches,
)
from seamark._base.logger_packages import is_logger_class
from seamark._base.patching import replaced, wrapped
from seamark._base.shown_paths import shown_path
from seamark._migrations.run import lightning_note
from seamark._torch.group import of_rank, own_rank
from seamark._worker.connection.notices import tell_user

CONTINUED = ("WandbLogger", "MLFlowLogger", "CometLogger", "SwanLabLogger", "AimLogger")
"""The hooks of these loggers' trackers continue the run, or say that they can't."""


class Files:
    """Keeps the logs and checkpoint names of one ``fit`` call consistent across restarts.

    All ranks must construct it together, before the trainer opens its logs.

    Args:
        trainer: the trainer, which is about to fit.
        adapter: provides the run record.
        continues: whether an earlier process already started this run.
    """

    def __init__(self, trainer: Any, adapter: TrainerAdapter, *, continues: bool) -> None:
        assert adapter.recorded is not None
        self._trainer = trainer
        self._recorded = adapter.recorded
        self._note = f"lightning {adapter.run.training.number}"
        # A job that was killed before this training's first checkpoint has left its files, but no state.
        continues = continues or (self._recorded.is_repeated and self._note in self._recorded.notes)
        self._continues = continues
        earlier = self._read(adapter.directory) if continues and own_rank() == 0 else {}
        if adapter.run.call.restarts and not continues:
            # The loggers have made their directories before the attempt failed in its setup.
            earlier = {"versions": self._recorded.notes.get(f"versions of {self._note}", ())}
        self._earlier: dict[str, Any] = of_rank(0, earlier)
        """The data that earlier attempts recorded.

        Its "names" entry maps each path that ModelCheckpoint found unused to the number of batches trained at that
        time.
        """
        self._checkpoint: str | None = None
        self._tables: list[_Table | _RewrittenTable] = []

    @contextlib.contextmanager
    def watched(self, *, has_state: bool) -> Iterator[None]:
        """Hooks the trainer's loggers and checkpoint callbacks while the context is active.

        If there is no saved state, the logs start over.
        """
        trainer, package = self._trainer, package_of(self._trainer)
        run = current_run()
        for logger, version in zip(self._numbered_loggers(), self._earlier.get("versions", ()), strict=False):
            # A run with a parent continues its logs only if it writes to the same place.
            path = spelled(f"{logger.root_dir}/version_{version}")
            is_there = run is None or not run.parent or run.outputs.journal.has(path)
            if type(version) is int and is_there:
                set_version(logger, version)
        if own_rank() == 0:
            self._recorded.note(f"versions of {self._note}", [logger.version for logger in self._numbered_loggers()])
        with contextlib.ExitStack() as stack:
            for logger in trainer.loggers if trainer.is_global_zero else ():
                if isinstance(logger, package.loggers.CSVLogger) and "://" not in logger.log_dir:
                    starts_over = self._continues and not has_state and not has_writer(logger)
                    writer = open_without_deleting(trainer, logger) if has_state or starts_over else logger.experiment
                    table = _Table(writer) if hasattr(writer, "metrics_keys") else _RewrittenTable(writer)
                    self._tables.append(table)
                    if starts_over:
                        # Lightning would delete the table, but repeated setup code may not remove the run's files.
                        table.go_back(0, [])
                    stack.enter_context(wrapped(writer, save=table.save))
                elif is_on() and type(logger).__name__ in CONTINUED:
                    continue
                elif has_state and logger not in self._numbered_loggers():
                    tell_user(_about_new_run(logger, is_restored=logger in custom_loggers(trainer)))
            for callback in trainer.checkpoint_callbacks:
                if hasattr(callback, "file_exists"):
                    stack.enter_context(wrapped(callback, file_exists=self._exists))
            for callback in trainer.callbacks if self._continues else ():
                # That of LightningCLI would refuse to replace the config.yaml of the earlier process.
                if any(kind.__name__ == "SaveConfigCallback" for kind in type(callback).__mro__):
                    stack.enter_context(replaced(callback, overwrite=True))
            yield

    def first_checkpoint(self, given: Any) -> Any:
        """Returns the checkpoint from which the run originally started.

        After a restart, ``ckpt_path="last"`` may refer to a checkpoint that the run wrote itself.
        """
        found = self._earlier.get("checkpoint", given)
        self._checkpoint = found and str(found)
        return found

    def write(self) -> None:
        """Records the logger versions, the initial checkpoint and the tables' rows. Call it when training starts."""
        if own_rank() == 0:
            versions = [logger.version for logger in self._numbered_loggers()]
            rows = self._earlier.get("rows", [table.count for table in self._tables])
            self._recorded.note(self._note, {"versions": versions, "checkpoint": self._checkpoint, "rows": rows})

    def packed(self) -> list[Any]:
        """Returns the number of written rows, the buffered rows and a checksum of the last row of each CSV log."""
        return [table.packed() for table in self._tables]

    def load(self, packed: list[Any]) -> None:
        """Removes the rows of the steps that will be repeated."""
        for table, saved in zip(self._tables, packed, strict=False):
            table.go_back(*saved)

    def start_over(self) -> None:
        """Removes this training's rows, because it is replayed. An earlier one may have rows in the same table."""
        for table, count in zip(self._tables, self._earlier.get("rows", itertools.repeat(0)), strict=False):
            table.go_back(count, table.packed()[1])

    def _read(self, directory: str) -> dict[str, Any]:
        notes = self._recorded.notes
        prefix = f"{self._note} "
        found: dict[str, Any] = lightning_note(directory) | notes.get(self._note, {})
        if not found:
            tell_user("training resumes, but the run record lacks the names of its logs, so the logs may get new names")
        names = {self._recorded.portable(path): batches for path, batches in found.get("names", {}).items()}
        names |= {name.removeprefix(prefix): batches for name, batches in notes.items() if name.startswith(prefix)}
        return found | {"names": names}

    def _numbered_loggers(self) -> list[Any]:
        kinds = package_of(self._trainer).loggers
        numbered = kinds.CSVLogger | kinds.TensorBoardLogger
        return [logger for logger in self._trainer.loggers if isinstance(logger, numbered)]

    def _exists(self, file_exists: Callable[[str, Any], bool], path: str, trainer: Any) -> bool:
        """Replaces ``ModelCheckpoint.file_exists``, ignoring files written by steps that are being repeated."""
        (batches, _), name = trained_batches(trainer), self._recorded.portable(path)
        if self._earlier.get("names", {}).pop(name, -1) < batches and file_exists(path, trainer):
            return True
        if own_rank() == 0:
            self._recorded.note(f"{self._note} {name}", batches)
        return False


class _Table:
    """The ``metrics.csv`` of a CSVLogger."""

    def __init__(self, writer: Any) -> None:
        self._writer, self._path = writer, Path(writer.metrics_file_path)
        rows = self._rows()
        writer.metrics_keys, self.count = rows[0] if rows else [], len(rows[1:])
        self._last = _checksum_of(rows[-1]) if rows[1:] else 0

    def save(self, save: Callable[[], None]) -> None:
        waiting = list(self._writer.metrics)
        save()
        self.count += len(waiting)
        self._last = _checksum_of(waiting[-1].values()) if waiting else self._last

    def packed(self) -> tuple[int, list[dict[str, Any]], int]:
        return self.count, _rows_in_memory(self._writer), self._last

    def go_back(self, count: int, waiting: Sequence[Mapping[str, Any]], last: int = 0) -> None:
        rows = self._rows()[: 1 + count]
        self._last = _checksum_of(rows[-1]) if rows[1:] else 0
        run = current_run()
        if run and run.parent and rows and last not in (0, self._last):
            tell_user(f"{shown_path(self._path)} is continued, but it no longer has the rows that the parent wrote")
        if rows:
            # A run with a parent has got the file only now.
            self._writer.metrics_keys = rows[0]
            with self._path.open("rb") as file:
                lines = csv.reader(line.decode(errors="replace") for line in iter(file.readline, b""))
                list(itertools.islice(lines, len(rows)))
                start, end = file.tell(), file.seek(0, os.SEEK_END)
            # Only a run under --auto-resume has an end at which the rows could be dropped.
            if run:
                run.outputs.aside.cut(spelled(str(self._path)), start, end)
            else:
                Aside(RunRecord({})).cut(str(self._path), start, end, repeated_from=0)
        self.count, self._writer.metrics = len(rows[1:]), list(map(dict, waiting))

    def _rows(self) -> list[list[str]]:
        if not self._path.exists():
            return []
        with self._path.open(newline="") as file:
            return list(csv.reader(file))


class _RewrittenTable:
    """The ``metrics.csv`` of an older CSVLogger, which keeps all rows in memory and writes the whole file each time."""

    count = 0

    def __init__(self, writer: Any) -> None:
        self._writer = writer

    def save(self, save: Callable[[], None]) -> None:
        save()

    def packed(self) -> tuple[int, list[dict[str, Any]], int]:
        return 0, _rows_in_memory(self._writer), 0

    def go_back(self, count: int, waiting: Sequence[Mapping[str, Any]], last: int = 0) -> None:
        self._writer.metrics = list(map(dict, waiting))


def _rows_in_memory(writer: Any) -> list[dict[str, Any]]:
    return [{name: _number(value) for name, value in row.items()} for row in writer.metrics]


def _about_new_run(logger: Any, *, is_restored: bool) -> str:
    name = type(logger).__name__
    if is_restored and not is_logger_class(type(logger)):
        return f"training resumes with what {name} had in memory. If it also logs to a service, give its run an id"
    return f"training resumes, but {name} may begin a new run: give it an id"


def _checksum_of(row: Iterable[Any]) -> int:
    """Returns a checksum of a row's values, which further columns don't change."""
    return checksum(sorted(str(value) for value in row if value is not None and str(value)))


def _number(value: Any) -> Any:
    return value if type(value) in (int, float, type(None)) else str(value)
