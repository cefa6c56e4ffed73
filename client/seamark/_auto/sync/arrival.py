"""Restores a run's outputs on a host before the script needs them, and names those that the host lacks.

A host restores the lists of the host that had its index. If the job has fewer hosts than before, they share the rest.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence

from seamark._auto.files.appends import without_ranges_of
from seamark._auto.record.names import is_below
from seamark._auto.sync import disks, lists
from seamark._auto.sync.ledger import Holdings, Ledger, Restored
from seamark._auto.sync.lists import ListName, Moment, OutputEntry, OutputList, Shelf
from seamark._auto.sync.places import is_forbidden, may_hold_outputs
from seamark._auto.sync.restoring import FileKnowledge, Restorer
from seamark._auto.sync.sending import newest_moment
from seamark._base.shown_paths import shown_path
from seamark._checkpoint_files.saving import writing
from seamark._objects.chunks import DamagedObject
from seamark._worker.connection.notices import some, tell_user


def is_allowed(path: str, entry: OutputEntry, is_included: Callable[[str], bool] = lambda path: False) -> bool:
    """Whether a listed path may be written. No list may bring a hook of git, unless the user has named that."""
    parts = path.split("/")
    for number, name in enumerate(parts):
        is_folder = number + 1 < len(parts) or entry.kind == "directory"
        if is_forbidden(name, is_folder=is_folder) and not is_included("/".join(parts[: number + 1])):
            return False
    return True


def own_place(environ: Mapping[str, str]) -> tuple[int, int]:
    """Returns the index of this host, and the number of the job's hosts."""
    with contextlib.suppress(ValueError):
        host, hosts = int(environ.get("GROUP_RANK", 0)), int(environ.get("GROUP_WORLD_SIZE", environ.get("NNODES", 1)))
        return host, max(hosts, host + 1)
    return 0, 1


class Arrival:
    """Restores the outputs of the run in ``directory``, for a script that has started in ``working``.

    A list may name any directory. So one outside of ``working``, or behind a symlink that leads out of it, is written
    to only when the user or the script names it.

    Args:
        included: the paths that the user has added to the outputs.
        adopt_tails: gets the ``tails`` of a list, if some of its files are on this host already.
        job: the checksum by which lists name this job.
    """

    def __init__(
        self,
        ledger: Ledger,
        directory: str,
        working: str,
        knowledge: FileKnowledge | None = None,
        included: Collection[str] = (),
        adopt_tails: Callable[[list[str]], object] = bool,
        job: int = 0,
    ) -> None:
        self._ledger = ledger
        self._directory = directory
        self._working = working
        self._knowledge = knowledge or FileKnowledge()
        self._included = included
        self._adopt_tails = adopt_tails
        self._job = job
        self._restored = Restored()
        self._held = Holdings(directory)

    # --- restoring -----------------------------------------------------------------------------------------

    def restore(self, states: Sequence[str], named: Collection[str]) -> None:
        """Restores the outputs, unless another process of this host has. Raises an OSError if a store or a disk fails.

        Args:
            states: the state directory of each training loop.
            named: the paths on the script's command line.
        """
        host, hosts = place = own_place(os.environ)
        with writing(), self._ledger.locked():
            self._restored = self._ledger.restored()
            if (before := self._restored.place) == place:
                return
            self._restored, self._held = Restored(place), self._ledger.holdings(self._directory)
            moment = newest_moment(states)
            chosen = lists.lists_for(self._directory, moment) if moment else {host: None}
            named = [path for path in named if may_hold_outputs(path, self._working)]
            for other in chosen:
                # The job may have lost or gained hosts since this one has begun.
                if other % hosts == host and not (before and other % before[1] == before[0]):
                    self._restore_shelf(Shelf(self._directory, other), moment, named)
            is_whole = not (before or self._restored.missing or self._held.unsent)
            if self._restored.moments == [moment] and is_whole:
                self._held.sent = moment
            self._keep()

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
        for root in [each for each in self._restored.waiting if self._is_named_by(path, each)]:
            with writing(), self._ledger.locked():
                self._restored, self._held = self._ledger.restored(), self._ledger.holdings(self._directory)
                if (host := self._restored.waiting.pop(root, None)) is not None:
                    absent = self._held.absent
                    allowed = [each for each in _inside(absent, root) if self._is_allowed(each, absent[each])]
                    inside = {each: absent.pop(each) for each in allowed}
                    self._held.absent_roots.remove(root)
                    restorer = self._restorer(Shelf(self._directory, host), OutputList())
                    restorer.write(root, restorer.compare(root, inside))
                    self._keep()

    def _is_named_by(self, path: str, root: str) -> bool:
        if root.startswith("./"):
            return is_below(path, self._real(root))
        return root in (path, os.path.dirname(path))

    def _restore_shelf(self, shelf: Shelf, moment: Moment | None, named: Collection[str]) -> None:
        names = shelf.names() if moment else []
        name, outputs = self._read(shelf, names, moment)
        if name is None:
            self._restored.moments.append(None)
            return
        # A job may have written a later list, and no checkpoint for it.
        newest = outputs if name == max(names) else self._read(shelf, names, None)[1]
        restorer = self._restorer(shelf, outputs, newest, is_outdated=name.moment != moment)
        at_home = [root for root in outputs.roots if self._is_at_home(newest, root)]
        for root, inside in self._by_root(outputs).items():
            is_at_home = any(is_below(root, each) for each in at_home)
            if not is_at_home:
                self._restored.roots.append(self._real(root))
            self._restore_root(restorer, root, inside, named, is_at_home=is_at_home)
        restorer.remove_outdated({path: each for path, each in outputs.removed.items() if self._may_remove(path, each)})
        # The bytes of a file that this machine had before are not the run's.
        self._adopt_tails(without_ranges_of(self._restored.not_continued, newest.tails))
        if not at_home or len(at_home) < len(outputs.roots):
            self._restored.moments.append(name.moment)
        for path in outputs.missing:
            (self._held.unsent if restorer.is_as_left(path) else self._restored.missing).append(path)
        self._restored.left_out += [path for path in outputs.left_out if not os.path.lexists(self._real(path))]

    def _may_remove(self, path: str, entry: OutputEntry) -> bool:
        is_in_root = any(path.startswith(f"{root}/") for root in self._held.roots)
        return is_in_root and _is_plain(path) and is_allowed(path, entry)

    def _read(self, shelf: Shelf, names: list[ListName], moment: Moment | None) -> tuple[ListName | None, OutputList]:
        """Returns the list for ``moment``, or an earlier one if that is damaged."""
        names = list(names)
        while name := lists.list_for(names, moment):
            try:
                return name, shelf.read(name)
            except DamagedObject as error:
                names.remove(name)
                if moment:
                    self._restored.has_damaged_list = True
                    tell_user(f"{error}. It is not used, and the contents that it may name stay stored")
        return None, OutputList()

    def _restorer(
        self, shelf: Shelf, outputs: OutputList, newest: OutputList | None = None, *, is_outdated: bool = False
    ) -> Restorer:
        results = self._held, self._restored
        return Restorer(shelf, self._working, self._knowledge, *results, outputs, newest or outputs, is_outdated)

    def _is_at_home(self, outputs: OutputList, root: str) -> bool:
        """Whether this very job has written the list, and its directory has stayed while the host was replaced."""
        is_of_job = bool(self._job) and outputs.job == self._job
        return is_of_job and outputs.disks.get(root) == disks.disk_of(self._real(root)).identity

    def _by_root(self, outputs: OutputList) -> dict[str, dict[str, OutputEntry]]:
        """Groups the entries by the directories below which they are written. A symlink of the user's is one."""
        groups: dict[str, dict[str, OutputEntry]] = {root: {} for root in outputs.roots if not root.startswith("./")}
        outside = sorted(groups.keys() - {"."}, key=len, reverse=True)
        roots: dict[str, str] = {".": "."}

        def root_of(folder: str) -> str:
            if folder not in roots:
                entry = outputs.entries.get(folder)
                is_users_link = os.path.islink(self._real(folder)) and not (entry and entry.kind == "link")
                roots[folder] = folder if is_users_link else root_of(os.path.dirname(folder))
            return roots[folder]

        for path, entry in outputs.entries.items():
            if path.startswith("./") and _is_plain(path):
                root = root_of(path if entry.kind == "directory" else os.path.dirname(path))
            else:
                root = next((each for each in outside if path.startswith(f"{each}/")), "")
            if not root:
                self._restored.missing.append(path)
            elif root != path:
                groups.setdefault(root, {})[path] = entry
        return groups

    def _restore_root(
        self,
        restorer: Restorer,
        root: str,
        inside: Mapping[str, OutputEntry],
        named: Collection[str],
        *,
        is_at_home: bool,
    ) -> None:
        place = self._real(root)
        is_fit = root.startswith(".") or (root == place and may_hold_outputs(place, self._working))
        allowed = {}
        for path, entry in inside.items():
            if (is_fit or self._is_included(path)) and self._is_allowed(path, entry):
                allowed[path] = entry
            else:
                # A later job may be allowed to restore it.
                self._held.absent[path] = entry
                self._restored.missing.append(path)
        if is_fit:
            self._held.roots.append(root)
        elif inside:
            self._held.absent_roots.append(root)
        wanted = restorer.compare(root, allowed, is_at_home=is_at_home)
        is_named = not is_fit or self._is_included(root) or any(is_below(place, each) for each in named)
        if is_named or is_below(os.path.realpath(place), self._working):
            restorer.write(root, wanted)
        elif wanted:
            self._held.absent |= {path: entry for path, (entry, _) in wanted.items()}
            self._held.absent_roots.append(root)
            self._restored.waiting[root] = restorer.host

    def _is_included(self, path: str) -> bool:
        return any(is_below(self._real(path), each) for each in self._included)

    def _is_allowed(self, path: str, entry: OutputEntry) -> bool:
        return is_allowed(path, entry, lambda part: any(is_below(each, self._real(part)) for each in self._included))

    def _real(self, path: str) -> str:
        return os.path.normpath(os.path.join(self._working, path.replace("\0", "")))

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
            logs: the sizes of this rank's logs at that moment, by their paths.
            cut: takes a log back, given its path, its size at that moment and its restored size.
            may_be_open: whether a copy of a file that was open does no harm, or is named elsewhere.

        Returns:
            The logs of which the user has been told that they may lack lines.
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
            if has_size < size and any(is_below(path, root) for root in restored.roots):
                short.append(path)
        torn = [path for path in map(self._real, restored.open) if path not in logs and not may_be_open(path)]
        not_continued = set(map(self._real, restored.not_continued))
        for warning in self._warnings(restored, moment, [path for path in short if path not in not_continued], torn):
            tell_user(warning)
        return [*short, *not_continued]

    def _warnings(self, restored: Restored, moment: Moment, short: list[str], torn: list[str]) -> Iterator[str]:
        def listed(paths: Iterable[str]) -> str:
            return some(sorted({shown_path(self._real(path)) for path in paths}), ", ")

        resumes, download = f"the run resumes from step {moment[1]}", "seamark checkpoints download gets the run's own"
        if None in restored.moments:
            why = "their list is damaged" if restored.has_damaged_list else "none was uploaded"
            yield f"{resumes} without any file that its script has written on a lost machine: {why}"
        elif (oldest := min(filter(None, restored.moments), default=moment)) < moment:
            loop = " of an earlier training loop" * (oldest[0] != moment[0])
            yield (
                f"{resumes}, but its files are those of step {oldest[1]}{loop}: what the script has written or removed "
                "in between was not uploaded"
            )
        # The setup code may have written them again.
        if left_out := [path for path in restored.left_out if not os.path.lexists(self._real(path))]:
            yield f"these files of the run were left out, and are not restored: {listed(left_out)}"
        if lost := set(map(self._real, (*restored.missing, *short))) - set(map(self._real, restored.left_out)):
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


def _is_plain(path: str) -> bool:
    """Whether a listed path has no part that could lead elsewhere."""
    return "\0" not in path and {"", ".", ".."}.isdisjoint(path.split("/")[1:])


def _inside(paths: Iterable[str], root: str) -> list[str]:
    return [path for path in paths if path.startswith(f"{root}/")]
