"""Restores the outputs of one checkpoint or copy on a host before the script needs them, and notes which one that is.

A host restores the lists of the host that had its index. If the job has fewer hosts than before, they share the rest.
"""

from __future__ import annotations

import contextlib
import copy
import functools
import os
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence

from seamark._auto.files.appends import without_ranges_of
from seamark._auto.record.names import absolute, is_below, portable
from seamark._auto.sync import choice, disks, lists, saved_states
from seamark._auto.sync.ledger import Holdings, Ledger, Restored
from seamark._auto.sync.lists import ListName, Moment, OutputEntry, OutputList, Shelf
from seamark._auto.sync.parcels import Parcel, ParcelShelf
from seamark._auto.sync.places import is_forbidden, may_hold_outputs
from seamark._auto.sync.restoring import FileKnowledge, Restorer
from seamark._auto.sync.whereabouts import FileWhereabouts
from seamark._base.job_settings import ACCEPT_DIFFERENCE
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
        moved: as in an ``OutputOrder``.
        left_behind: the folders that may belong to another copy of the project. Nothing is deleted in them.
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
        *,
        moved: Mapping[str, str] | None = None,
        left_behind: Collection[str] = (),
    ) -> None:
        self._ledger = ledger
        self._directory = directory
        self._working = working
        self._knowledge = knowledge or FileKnowledge()
        self._included = included
        self._adopt_tails = adopt_tails
        self._job = job
        self._moved = moved or {}
        self._left_behind = left_behind
        self._named: list[str] = []
        self._restored = Restored()
        self._held = Holdings(directory)

    # --- restoring -----------------------------------------------------------------------------------------

    def restore(
        self,
        states: Sequence[str],
        named: Collection[str],
        whereabouts: FileWhereabouts,
        find_parcels: Callable[[], Iterable[Parcel]] = tuple,
        *,
        has_ended: bool = False,
    ) -> None:
        """Restores the outputs, unless another process of this host has. Raises an OSError if a store or a disk fails.

        Args:
            states: the state directory of each training loop.
            named: the paths on the script's command line.
            find_parcels: returns the parcels that the job's hosts have for this one.
            has_ended: whether the script has reached its end. The last list then needs no state.
        """
        host, hosts = place = own_place(os.environ)
        with writing(), self._ledger.locked():
            self._restored = self._ledger.restored()
            if (before := self._restored.place) == place:
                return
            self._restored = Restored(place, limit=self._restored.limit)
            self._held = self._ledger.holdings(self._directory)
            self._named = [path for path in named if may_hold_outputs(path, self._working)]
            has_stayed = bool(before) or whereabouts.has_stayed(states)
            if not has_stayed:
                whereabouts.note_move()
            names = {shelf.host: shelf.names() for shelf in lists.shelves_of(self._directory)}
            # Hosts with disks of their own see only their own parts of a state.
            sees_all = hosts == 1 or len(names) > 1
            saved = (saved_states.complete_moments if sees_all else saved_states.begun_moments)(states)
            if has_ended:
                saved |= {max(own).moment for own in names.values() if own}
            wanted = saved_states.wanted_moment(states)
            newest = wanted or max(saved, default=choice.START)
            needs_parcels = (bool(before) or not has_stayed) and not wanted and not has_ended
            found = find_parcels() if needs_parcels else ()
            parcels = [each for each in found if not _is_superseded(each, names.get(each.host, []), saved)]
            saved |= {parcel.name.moment for parcel in parcels}
            for other, name in self._keep_parcels(parcels).items():
                names.setdefault(other, []).append(name)
            chosen = choice.lists_of_hosts(names, max(saved, default=choice.START)) or {host: None}
            for other in chosen:
                # The job may have lost or gained hosts since this one has begun.
                if other % hosts != host or (before and other % before[1] == before[0]):
                    continue
                own = names.get(other, [])
                # No host would restore the other shelves of an earlier job with more hosts.
                fitting = [name for name in own if name.hosts <= len(chosen)]
                self._restore_host(
                    self._shelf(other),
                    own,
                    choice.lists_to_try(fitting, saved, wanted),
                    newest,
                    has_stayed=has_stayed and other == host,
                    has_written=other == host and bool(whereabouts.files()),
                )
            if before or parcels or self._held.unsent or self._held.sent != self._restored.limit or len(chosen) > hosts:
                self._held.sent = None
            self._keep()

    def _keep_parcels(self, parcels: Iterable[Parcel]) -> dict[int, ListName]:
        """Keeps the parcels that have a list, and returns the names of these lists by host."""
        names = {}
        for parcel in parcels:
            # Without the memory for it, the checkpoint has to do.
            with contextlib.suppress(OSError):
                if parcel.outputs:
                    self._ledger.parcels.keep_arrived(parcel)
                    names[parcel.host] = parcel.name
        return names

    def _shelf(self, host: int) -> Shelf:
        parcel = self._ledger.parcels.arrived().get(host)
        return ParcelShelf(self._directory, parcel) if parcel else Shelf(self._directory, host)

    def begin_without_outputs(self) -> None:
        """Notes that the run has no outputs that this host lacks, so that a restart restores nothing."""
        with contextlib.suppress(OSError):
            if self._ledger.restored().place is None:
                with self._ledger.locked():
                    self._ledger.keep(Restored(own_place(os.environ)))

    def lift_limit(self) -> None:
        """Notes that the run trains on with the files that this host has, so that they fit all further states."""
        with contextlib.suppress(OSError):
            if self._ledger.restored().limit is not None:
                with self._ledger.locked():
                    self._restored = self._ledger.restored()
                    self._restored.limit = None
                    self._ledger.keep(self._restored)

    def before_write(self, path: str) -> None:
        """Restores the directory ``path``, or the one that holds it, if that has waited for the script to name it."""
        for root in self.roots_waiting_for(path):
            with writing(), self._ledger.locked():
                self._restored, self._held = self._ledger.restored(), self._ledger.holdings(self._directory)
                if (host := self._restored.waiting.pop(root, None)) is not None:
                    absent = self._held.absent
                    allowed = [each for each in _inside(absent, root) if self._is_allowed(each, absent[each])]
                    inside = {each: absent.pop(each) for each in allowed}
                    self._held.absent_roots.remove(root)
                    restorer = self._restorer(self._shelf(host), OutputList())
                    restorer.write(root, restorer.compare(root, inside))
                    self._keep()

    def roots_waiting_for(self, path: str) -> list[str]:
        """Returns the directories that `before_write` would restore."""
        return [root for root in self._restored.waiting if self._is_named_by(path, root)]

    def _is_named_by(self, path: str, root: str) -> bool:
        if root.startswith("./"):
            return is_below(path, self._real(root))
        return root in (path, os.path.dirname(path))

    def _restore_host(
        self,
        shelf: Shelf,
        names: list[ListName],
        to_try: list[ListName],
        newest: Moment,
        *,
        has_stayed: bool,
        has_written: bool,
    ) -> None:
        """Restores the first list of ``to_try`` that is complete and intact, and lowers the limit to it.

        Args:
            names: all lists of the shelf.
            newest: the moment from which the run would like to resume.
            has_stayed, has_written: whether this disk has computed that state, and whether the host has any outputs.
        """
        read = functools.cache(functools.partial(self._read, shelf))
        # A job may have written a later list, and no checkpoint for it.
        last = next(filter(None, map(read, sorted(names, reverse=True))), OutputList())
        has_stayed = has_stayed or (bool(last.roots) and all(self._is_at_home(last, root) for root in last.roots))
        has_files = has_written or any(entry.kind != "directory" for entry in last.entries.values())
        is_limited = not has_stayed and has_files
        for name in to_try:
            outputs = read(name)
            if outputs is None:
                tell_user(f"{shelf.store.location}/{name} is not a valid list of outputs, and is not used")
            if outputs is None or outputs.missing or (has_stayed and name.moment < newest):
                continue
            if not has_stayed and (torn := self._torn_files(outputs)):
                tell_user(f"step {name.moment[1]} is not used, because it has only a part of {some(torn, ', ')}")
                continue
            if self._restore_whole(shelf, outputs, last, has_stayed=has_stayed):
                self._held.sent = name.moment
                if is_limited:
                    self._restored.lists.append((shelf.host, name))
                    self._limit_to(name.moment)
                return
            # A disk that lacks a file is no better than a new one.
            has_stayed = False
            is_limited = True
        self._limit_to(choice.START if is_limited else None)
        if not is_limited or ACCEPT_DIFFERENCE.read():
            latest = choice.latest_until((name for name in names if read(name)), newest)
            outputs = (latest and read(latest)) or OutputList()
            self._restore_list(shelf, outputs, last, is_at_home=has_stayed)
            self._held.unsent += [path for path in outputs.missing if os.path.lexists(self._real(path))]

    def _read(self, shelf: Shelf, name: ListName) -> OutputList | None:
        """Returns a list with the paths of this copy of the project, or None if it is damaged."""
        try:
            outputs = shelf.read(name)
        except DamagedObject:
            return None
        return outputs.renamed(functools.partial(absolute, roots=self._moved)) if self._moved else outputs

    def _torn_files(self, outputs: OutputList) -> list[str]:
        """Names the files that were being written when they were uploaded, and that a resume would leave so."""
        were_open = (self._real(path) for path, entry in outputs.entries.items() if entry.is_open)
        return sorted(shown_path(path) for path in were_open if not self._knowledge.may_be_open(path))

    def _limit_to(self, moment: Moment | None) -> None:
        self._restored.limit = min(filter(None, (self._restored.limit, moment)), default=None)

    def _restore_whole(self, shelf: Shelf, outputs: OutputList, last: OutputList, *, has_stayed: bool) -> bool:
        """Restores a list and returns True, or takes that back if one of its files is damaged."""
        before = copy.deepcopy((self._held, self._restored))
        restorer = self._restore_list(shelf, outputs, last, is_at_home=False)
        lost = [path for path in restorer.damaged if not (has_stayed and os.path.lexists(self._real(path)))]
        if lost:
            restorer.take_back()
            self._held, self._restored = before
            shown = some([shown_path(self._real(path)) for path in lost], ", ")
            tell_user(f"the stored copies of these files are damaged: {shown}")
        for path in restorer.damaged:
            self._held.absent.pop(path, None)
            self._held.damaged.update(outputs.entries[path].chunks)
        return not lost

    def _restore_list(self, shelf: Shelf, outputs: OutputList, last: OutputList, *, is_at_home: bool) -> Restorer:
        restorer = self._restorer(shelf, outputs, last)
        at_home = [root for root in outputs.roots if is_at_home or self._is_at_home(last, root)]
        for root, inside in self._by_root(outputs).items():
            is_root_at_home = any(is_below(root, each) for each in at_home)
            if not is_root_at_home:
                self._restored.roots.append(self._real(root))
            self._restore_root(restorer, root, inside, is_at_home=is_root_at_home)
        if not restorer.damaged:
            removed = {path: each for path, each in outputs.removed.items() if self._may_remove(path, each)}
            restorer.remove_outdated(removed)
        # The bytes of a file that this machine had before are not the run's.
        not_continued = [portable(path, self._moved) for path in self._restored.not_continued]
        self._adopt_tails(without_ranges_of(not_continued, last.tails))
        self._restored.left_out += outputs.left_out
        return restorer

    def _may_remove(self, path: str, entry: OutputEntry) -> bool:
        is_in_root = any(path.startswith(f"{root}/") for root in self._held.roots)
        is_left_behind = any(is_below(path, folder) for folder in self._left_behind)
        return is_in_root and not is_left_behind and _is_plain(path) and is_allowed(path, entry)

    def _restorer(self, shelf: Shelf, outputs: OutputList, last: OutputList | None = None) -> Restorer:
        return Restorer(shelf, self._working, self._knowledge, self._held, self._restored, outputs, last or outputs)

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
                self._restored.left_out.append(path)
            elif root != path:
                groups.setdefault(root, {})[path] = entry
        return groups

    def _restore_root(
        self,
        restorer: Restorer,
        root: str,
        inside: Mapping[str, OutputEntry],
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
                self._restored.left_out.append(path)
        if is_fit:
            self._held.roots.append(root)
        elif inside:
            self._held.absent_roots.append(root)
        wanted = restorer.compare(root, allowed, is_at_home=is_at_home)
        is_named = not is_fit or self._is_included(root) or any(is_below(place, each) for each in self._named)
        if is_named or is_below(os.path.realpath(place), self._working):
            restorer.write(root, wanted)
        elif wanted:
            restorer.verify(wanted)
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

    def resume(self, moment: Moment, logs: Mapping[str, int], cut: Callable[[str, int, int], object]) -> list[str]:
        """Takes restored files back to the state at ``moment``, and names the outputs that this host has not got.

        Args:
            logs: the sizes of this rank's logs at that moment, by their paths.
            cut: takes a log back, given its path, its size at that moment and its restored size.

        Returns:
            The logs whose stored versions were put beside those of this host.
        """
        if not (restored := self._ledger.restored()).roots:
            return []
        if restored.resumed_at is None:
            with contextlib.suppress(OSError), writing(), self._ledger.locked():
                restored = self._restored = self._ledger.restored()
                if restored.resumed_at is None and any(name.moment > moment for _, name in restored.lists):
                    self._go_back_to(moment)
                restored.resumed_at = moment
                self._ledger.keep(restored)
        if restored.resumed_at != moment:
            return []
        sizes = {self._real(path): size for path, size in restored.sizes.items()}
        for path, size in logs.items():
            with contextlib.suppress(OSError):
                if sizes.get(path, 0) > size:
                    cut(path, size, sizes[path])
        for warning in self._warnings(restored):
            tell_user(warning)
        return [*map(self._real, restored.not_continued)]

    def _go_back_to(self, moment: Moment) -> None:
        """Restores the files of an earlier checkpoint than `restore` has expected, as after damage in a tensor."""
        self._held = self._ledger.holdings(self._directory)
        for host, name in self._restored.lists:
            shelf = self._shelf(host)
            # With the later files, the run is no worse off than on its old machine.
            with contextlib.suppress(OSError, DamagedObject):
                earlier = choice.latest_until(shelf.names(), moment)
                if earlier and earlier.moment == moment and (outputs := self._read(shelf, earlier)):
                    self._limit_to(moment)
                    self._held.sent = None
                    restorer = self._restorer(shelf, outputs, self._read(shelf, name))
                    for root, inside in self._by_root(outputs).items():
                        if root in self._held.roots and root not in self._restored.waiting:
                            allowed = {path: each for path, each in inside.items() if self._is_allowed(path, each)}
                            restorer.go_back(root, allowed)
        self._keep()

    def _warnings(self, restored: Restored) -> Iterator[str]:
        def listed(paths: Iterable[str]) -> str:
            return some(sorted({shown_path(self._real(path)) for path in paths}), ", ")

        download = "seamark checkpoints download gets the run's own"
        # The setup code may have written them again.
        if left_out := [path for path in restored.left_out if not os.path.lexists(self._real(path))]:
            yield f"these files of the run were left out, and are not restored: {listed(left_out)}"
        if restored.in_the_way:
            taken = listed(restored.in_the_way)
            yield f"other files have the names of these outputs, and are not replaced: {taken}. {download}"
        if restored.waiting:
            yield (
                f"the run's files in {listed(restored.waiting)} are not restored until the script writes there. If it "
                "reads them first, name that directory with --include-output"
            )


def _is_superseded(parcel: Parcel, names: Iterable[ListName], saved: Collection[Moment]) -> bool:
    """Whether a parcel's host has the list of a later checkpoint. A survivor may have begun one that lacks it."""
    return any(name.moment > parcel.name.moment and name.moment in saved for name in names)


def _is_plain(path: str) -> bool:
    """Whether a listed path has no part that could lead elsewhere."""
    return "\0" not in path and {"", ".", ".."}.isdisjoint(path.split("/")[1:])


def _inside(paths: Iterable[str], root: str) -> list[str]:
    return [path for path in paths if path.startswith(f"{root}/")]
