"""`OutputOrder`, by which a rank tells other processes how to send its host's outputs."""

from __future__ import annotations

import os
from collections.abc import Collection, Iterable

import msgspec

from seamark._auto.files.journal import Journal, ancestors, outermost
from seamark._auto.record.names import is_below
from seamark._auto.sync import disks
from seamark._auto.sync.places import may_hold_outputs
from seamark._base.urls import is_url
from seamark._objects.archive import JOBS, Archive
from seamark._objects.locations import store_at


class OutputOrder(msgspec.Struct):
    """What a process needs to know to send a host's outputs.

    Attributes:
        directory, working: the run's directory, and the directory in which the script has started.
        record, roots, program, number: the name of the run record's area, its roots and program, and the set of ranks.
        states: the state directory of each training loop so far.
        job: the label with which the job owns the last of these.
        job_checksum: tells the lists of this job from those of others.
        host, hosts: this host's index, and the number of hosts.
        seed, keeper: as for ``disks.writers``.
        named, script_folder: as in a ``Selection``.
        foreign, included, excluded, caches: as in ``Barriers``.
        secrets: the values that no stored text may have.
        elsewhere: the directories that an earlier host shares with this one, and sends.
        sends_for_others: whether a later host shares one of the directories that this one sends.
        environ: the variables of the ranks that the emergency checkpoint writer lacks.
        copies_all: whether a directory travels even if it is as durable as the run's.
        sends_outputs, sends_compile_cache: what travels.
    """

    directory: str
    working: str
    record: str = ""
    roots: dict[str, str] = {}
    program: str = ""
    number: int = 1
    states: list[str] = []
    job: str = ""
    job_checksum: int = 0
    host: int = 0
    hosts: int = 1
    seed: str = ""
    keeper: int = -1
    named: list[str] = []
    script_folder: str = ""
    foreign: list[str] = []
    included: list[str] = []
    excluded: list[str] = []
    caches: list[str] = []
    secrets: list[str] = []
    elsewhere: list[str] = []
    sends_for_others: bool = False
    environ: dict[str, str] = {}
    copies_all: bool = False
    sends_outputs: bool = True
    sends_compile_cache: bool = False

    @property
    def moved(self) -> dict[str, str]:
        """Maps the first path of each outside folder that has moved with the project to its present one."""
        return {name: root for name, root in self.roots.items() if os.path.isabs(name)}

    def check_owner(self) -> None:
        """Raises an OSError if a newer job has taken the run over."""
        if self.states and (store := store_at(self.states[-1])):
            JOBS[store.location] = self.job
            Archive(store).check_owner()

    def places(self, journal: Journal, written: Iterable[str] = (), earlier: Collection[str] = ()) -> dict[str, bool]:
        """Returns the directories that have the run's files, each with whether these have to travel from this host.

        They are the working directory, the user's symlinks in it through which the run writes, and the directories
        outside of it that the run writes to.

        Args:
            written: the paths that the job has written beyond those in the ``journal``.
            earlier: the directories of the last list.
        """
        # A library may write a file to the temporary directory, which is another on the next machine.
        folders = {*self.named, *filter(os.path.isdir, {*map(os.path.dirname, written), *written_folders(journal)})}
        outside = {path for path in folders if may_hold_outputs(path, self.working)}
        outside.update(path if os.path.isdir(path) else os.path.dirname(path) for path in self.included)
        outside = {path for path in (*outside, *earlier) if not is_below(path, self.working)}
        inside = {each for path in (*folders, *self.included, *earlier) for each in (path, *ancestors(path))}
        links = [path for path in inside if is_below(path, self.working) and _is_link_to_folder(path)]
        fit = {path for path in outside if may_hold_outputs(path, self.working)}
        found = {self.working, *links, *outermost(fit), *(outside - fit)}
        return {path: self._travels(path) for path in sorted(found)}

    def _travels(self, path: str) -> bool:
        if path in self.elsewhere:
            return False
        if self.copies_all or is_url(self.directory):
            return True
        disk = disks.disk_of(path)
        return not disk.is_shared and disk.mount != disks.disk_of(self.directory).mount


def written_folders(journal: Journal) -> set[str]:
    """Returns the folders that the script has made in its setup or written to after it, except those of its inputs."""
    with_inputs = {folder for path in journal.marks["input"] for folder in ancestors(path)}
    made = {path for path, each in journal.first.items() if each.kind == "directory" and not each.stage}
    # The parents that the script has made for its folder may be shared with other jobs.
    found = made - with_inputs - set(map(os.path.dirname, made))
    return found | {os.path.dirname(path) for path in journal.first.keys() - made if journal.is_changed_after(path, 0)}


def _is_link_to_folder(path: str) -> bool:
    return os.path.islink(path) and os.path.isdir(path)
