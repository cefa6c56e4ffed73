"""Restores a run's outputs on a host before the script needs them, and names those that the host lacks.

A host restores the lists of the host that had its index. If the job has fewer hosts than before, they share the rest.
"""

from __future__ import annotations

import contextlib
import functools
import math
import os
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence

from seamark._auto.record import directory
from seamark._auto.sync import disks, lists, selection
from seamark._auto.sync.ledger import CLOCK_TICK, Holdings, Ledger, Restored
from seamark._auto.sync.lists import ListName, Moment, OutputEntry, OutputList, Shelf, Visit
from seamark._auto.sync.selection import is_below
from seamark._auto.sync.sending import newest_moment, signature
from seamark._auto.sync.unpacking import Claim, Unpacker
from seamark._objects.chunks import DamagedObject
from seamark._worker.connection.notices import print_line, some, tell_user
from seamark.checkpointing.saving import writing

CLOCK_SLACK = 2.0
"""How many seconds the time that a store gives an object may be too early."""
LINE_EVERY = 10.0


def claim_of(visits: Sequence[Visit], root: str, disk: str, status: os.stat_result) -> Claim:
    """Judges a file that differs from its entry. It is the run's if it has changed while a job ran on this disk."""
    ends = [*(visit.began for visit in visits[1:]), math.inf]
    for visit, end in zip(visits, ends, strict=False):
        if visit.disks.get(root) == disk and visit.began - CLOCK_TICK <= status.st_ctime < end:
            return "newer" if end == math.inf else "older"
    return "foreign"


def own_place(environ: Mapping[str, str]) -> tuple[int, int]:
    """Returns the index of this host, and the number of the job's hosts."""
    with contextlib.suppress(ValueError):
        host, hosts = int(environ.get("GROUP_RANK", 0)), int(environ.get("GROUP_WORLD_SIZE", environ.get("NNODES", 1)))
        return host, max(hosts, host + 1)
    return 0, 1


class Arrival:
    """Restores the outputs of the run in ``directory``, for a script that has started in ``working``.

    A list may name any directory. So one outside of ``working`` is restored only when the user or the script names it.

    Args:
        included: the real paths that the user has added to the outputs.
        adopt_tails: gets the ``tails`` of a list whose files are still on this host.
    """

    def __init__(
        self,
        ledger: Ledger,
        directory: str,
        working: str,
        included: Collection[str] = (),
        adopt_tails: Callable[[list[str]], object] = bool,
    ) -> None:
        self._adopt_tails = adopt_tails
        self._ledger, self._directory, self._working, self._included = ledger, directory, working, included
        self._restored, self._held = Restored(), Holdings(directory)
        self._bytes, self._printed_at = 0, time.monotonic()

    # --- restoring -----------------------------------------------------------------------------------------

    def restore(self, states: Sequence[str], named: Collection[str]) -> None:
        """Restores the outputs, unless another process of this host has. Raises an OSError if a store or a disk fails.

        Args:
            states: the state directory of each training loop.
            named: the real paths on the script's command line.
        """
        host, hosts = place = own_place(os.environ)
        with writing(), self._ledger.locked():
            self._restored = self._ledger.restored()
            if (before := self._restored.place) == place:
                return
            self._restored, self._held = Restored(place), self._ledger.holdings(self._directory)
            moment, saved_at = newest_moment(states), max(map(directory.saved_at, states))
            chosen = lists.lists_for(self._directory, moment) if moment else {host: None}
            named = [path for path in named if selection.may_hold_outputs(path, self._working)]
            for other, name in chosen.items():
                # The job may have lost or gained hosts since this one has begun.
                if other % hosts == host and not (before and other % before[1] == before[0]):
                    shelf = Shelf(self._directory, other)
                    self._restore_list(shelf, self._later_own_list(shelf, name) or name, named, saved_at)
            if self._restored.moments == [moment] and not (before or self._restored.missing or self._held.unsent):
                self._held.sent = moment
            self._keep()

    @property
    def in_the_way(self) -> list[str]:
        """The real paths of the outputs that were not restored, because other files have their names."""
        return list(map(self._real, self._restored.in_the_way))

    def begin_without_outputs(self) -> None:
        """Notes that the run has no outputs that this host lacks, so that a restart restores nothing."""
        with contextlib.suppress(OSError):
            if self._ledger.restored().place is None:
                with self._ledger.locked():
                    self._ledger.keep(Restored(own_place(os.environ)))

    def forget_losses(self) -> None:
        """Notes that the run starts again, so that no later resume misses the outputs of a lost machine."""
        with contextlib.suppress(OSError), self._ledger.locked():
            self._restored = self._ledger.restored()
            self._restored.moments.clear()
            self._ledger.keep(self._restored)

    def before_write(self, path: str) -> None:
        """Restores the directory ``path``, or the one that holds it, if that has waited for the script to name it."""
        waiting = self._restored.waiting
        for root in [each for each in (path, os.path.dirname(path)) if each in waiting] if waiting else ():
            with writing(), self._ledger.locked():
                self._restored, self._held = self._ledger.restored(), self._ledger.holdings(self._directory)
                if (host := self._restored.waiting.pop(root, None)) is not None:
                    inside = {each: self._held.absent.pop(each) for each in _inside(self._held.absent, root)}
                    self._held.absent_roots.remove(root)
                    self._unpack(Shelf(self._directory, host), root, inside, self._held.visits)
                    self._keep()

    def _later_own_list(self, shelf: Shelf, name: ListName | None) -> ListName | None:
        """Returns a later list if it was sent from this disk. The checkpoint's may be from the machine before."""
        if name and (newest := max(shelf.names(), default=name)) != name:
            with contextlib.suppress(DamagedObject):
                outputs = shelf.read(newest)
                inside = {
                    root: {path: outputs.entries[path] for path in _inside(outputs.entries, root)}
                    for root in outputs.roots
                }
                if inside and all(self._has_left_files(outputs, *each) for each in inside.items()):
                    return newest
        return None

    def _restore_list(self, shelf: Shelf, name: ListName | None, named: Collection[str], saved_at: float) -> None:
        held, restored = self._held, self._restored
        try:
            outputs = shelf.read(name) if name else None
        except DamagedObject as error:
            tell_user(f"{error}, and is not used")
            outputs = None
        if name is None or outputs is None:
            restored.moments.append(None)
            return
        held.visits, has_all = held.visits or outputs.visits, True
        for root in outputs.roots:
            inside, real = {path: outputs.entries[path] for path in _inside(outputs.entries, root)}, self._real(root)
            is_outside = not f"{root}/".startswith("./")
            is_fit = root == real and (self._is_included(real) or selection.may_hold_outputs(real, self._working))
            if not (is_fit if is_outside else is_below(real, self._working)):
                restored.missing += inside
                has_all = False
                continue
            if self._has_left_files(outputs, root, inside):
                # They are newer than the list, and the script may have removed some since.
                held.unsent += [*inside, *_inside(outputs.missing, root)]
                held.periods.append((outputs.at - CLOCK_TICK, saved_at + CLOCK_SLACK))
                held.roots.append(root)
                self._adopt_tails(outputs.tails)
                continue
            has_all = False
            restored.missing += _inside(outputs.missing, root)
            restored.roots.append(real)
            if not is_outside or self._is_included(real) or any(is_below(real, each) for each in named):
                self._unpack(shelf, root, inside, outputs.visits)
            elif inside and root not in restored.waiting:
                held.absent |= inside
                held.absent_roots.append(root)
                restored.waiting[root] = shelf.host
        restored.moments += [name.moment] * (not has_all)

    def _has_left_files(self, outputs: OutputList, root: str, inside: Mapping[str, OutputEntry]) -> bool:
        """Whether the job that has written the list had this very directory, and its files are still there."""
        disk = disks.disk_of(self._real(root))
        if not outputs.visits or outputs.visits[-1].disks.get(root) != disk.identity:
            return False
        # Machines that are made from one image can have equal identities.
        if files := [path for path, entry in inside.items() if entry.kind == "file"]:
            return any(
                os.path.lexists(real) and claim_of(outputs.visits, root, disk.identity, os.lstat(real)) != "foreign"
                for real in map(self._real, files)
            )
        return disk.is_shared or outputs.boot == disks.boot_id()

    def _unpack(self, shelf: Shelf, root: str, inside: Mapping[str, OutputEntry], visits: Sequence[Visit]) -> None:
        held, restored, prefix = self._held, self._restored, "./" if f"{root}/".startswith("./") else f"{root}/"
        claim = functools.partial(claim_of, visits, root, disks.disk_of(self._real(root)).identity)
        allowed = {path.removeprefix(prefix): entry for path, entry in inside.items() if self._is_allowed(path, prefix)}
        base = os.path.realpath(self._real(prefix))
        outcomes = Unpacker(shelf, base, claim, self._count).unpack(allowed)
        held.roots.append(root)
        for path, entry in inside.items():
            match outcomes.get(path.removeprefix(prefix), "refused"):
                case "kept":
                    held.unsent.append(path)
                case "in the way":
                    held.absent[path] = entry
                    restored.in_the_way += [path] * (entry.kind != "directory")
                case "refused" | "damaged":
                    restored.missing.append(path)
                case outcome:
                    held.entries[path] = entry
                    if outcome == "written" and entry.kind == "file":
                        held.signatures[path] = signature(os.lstat(self._real(path)))
                    if entry.kind == "file":
                        restored.sizes[path] = entry.size
                        restored.open += [path] * entry.is_open
        if count := sum(outcome == "written" and allowed[path].kind == "file" for path, outcome in outcomes.items()):
            print_line(f"restored {count:,} of the run's files in {base}, {self._bytes / 1e6:,.1f} MB")
        self._bytes = 0

    def _is_allowed(self, path: str, prefix: str) -> bool:
        parts = path.removeprefix(prefix).split("/")
        forbidden = (
            prefix + "/".join(parts[: at + 1]) for at, name in enumerate(parts) if selection.is_forbidden(name)
        )
        return all(any(is_below(each, self._real(name)) for each in self._included) for name in forbidden)

    def _is_included(self, real: str) -> bool:
        return any(is_below(real, each) for each in self._included)

    def _real(self, path: str) -> str:
        return os.path.normpath(os.path.join(self._working, path.replace("\0", "")))

    def _count(self, size: int) -> None:
        self._bytes += size
        if time.monotonic() > self._printed_at + LINE_EVERY:
            self._printed_at = time.monotonic()
            print_line(f"restoring the run's files from {self._directory}: {self._bytes / 1e6:,.0f} MB so far")

    def _keep(self) -> None:
        self._ledger.keep(self._held)
        self._ledger.keep(self._restored)
        # Only the courier needs these, and they can be many.
        self._held = Holdings(self._directory)

    # --- at the resume -------------------------------------------------------------------------------------

    def resume(
        self,
        moment: Moment,
        logs: Mapping[str, int],
        cut: Callable[[str, int, int], object],
        may_be_open: Callable[[str], bool],
    ) -> list[str]:
        """Takes restored logs back to the state at ``moment``, and names the outputs that don't fit that state.

        Args:
            logs: the sizes of this rank's logs at that moment, by their real paths.
            cut: takes a log back, given its path, its size at that moment and its restored size.
            may_be_open: whether a copy of a file that was open does no harm, or is named elsewhere.

        Returns:
            The logs that it has named because they lack lines.
        """
        if not (restored := self._ledger.restored()).roots and not restored.moments:
            return []
        if restored.resumed_at is None:
            with contextlib.suppress(OSError), self._ledger.locked():
                (restored := self._ledger.restored()).resumed_at = moment
                self._ledger.keep(restored)
        if restored.resumed_at != moment:
            return []
        sizes, short = {self._real(path): size for path, size in restored.sizes.items()}, []
        for path, size in logs.items():
            with contextlib.suppress(OSError):
                if sizes.get(path, 0) > size:
                    cut(path, size, sizes[path])
            has_size = sizes.get(path, os.path.getsize(path) if os.path.isfile(path) else 0)
            inside = (path.removeprefix(root) for root in restored.roots if is_below(path, root))
            travels = any(not any(map(selection.is_forbidden, each.split("/"))) for each in inside)
            short += [path] * (has_size < size and travels)
        torn = [path for path in map(self._real, restored.open) if path not in logs and not may_be_open(path)]
        for warning in self._warnings(restored, moment, short, torn):
            tell_user(warning)
        return short

    def _warnings(self, restored: Restored, moment: Moment, short: list[str], torn: list[str]) -> Iterator[str]:
        def listed(paths: Iterable[str]) -> str:
            return some(sorted({os.path.relpath(self._real(path)) for path in paths}), ", ")

        resumes, download = f"the run resumes from step {moment[1]}", "seamark checkpoints download gets the run's own"
        if None in restored.moments:
            yield f"{resumes} without any file that its script has written on a lost machine: none was uploaded"
        elif (oldest := min(filter(None, restored.moments), default=moment)) < moment:
            loop = " of an earlier training loop" * (oldest[0] != moment[0])
            yield (
                f"{resumes}, but its files are those of step {oldest[1]}{loop}: what the script has written or removed "
                "in between was not uploaded"
            )
        if lost := {*restored.missing, *short}:
            yield f"{resumes}, but these outputs were not stored in time, or can't be restored: {listed(lost)}"
        if torn:
            yield f"these outputs were being written when they were uploaded, and may be incomplete: {listed(torn)}"
        if restored.in_the_way:
            taken = listed(restored.in_the_way)
            yield f"other files have the names of these outputs, and are not replaced: {taken}. {download}"
        if restored.waiting:
            yield (
                f"the run's files in {listed(restored.waiting)} are not restored until the script writes there. If it "
                "reads them first, name that directory with --include-output"
            )


def _inside(paths: Iterable[str], root: str) -> list[str]:
    return [path for path in paths if path.startswith(f"{root}/")]
