"""The disks and hosts of the jobs in a directory in use, and what the choice ``next_job`` does to them."""

from __future__ import annotations

import itertools
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

from recipes import machines
from recipes.choices import Recipe, has_host_names
from recipes.disks import Disk
from recipes.hosts import Host
from recipes.others import Others
from support.job_specs import NO_HOST_WAIT
from support.spot_machines import job_of_two_hosts


class Site(NamedTuple):
    """The machines of one job.

    Attributes:
        name: what their host names begin with.
        disks: the working directory of each host.
        homes: for each host, the directory with the state and the caches of its user.
    """

    name: str
    disks: list[Disk]
    homes: list[str]


class Sites:
    """All machines of a trial. ``disks`` has each working directory, also those of the machines that were left."""

    def __init__(self, home: Path, recipe: Recipe, others: Others, stack: ExitStack) -> None:
        self._home = home
        self._recipe = recipe
        self._others = others
        self._stack = stack
        self._numbers = itertools.count()
        self._links: list[Path] = []
        self.disks: list[Disk] = []
        shutil.rmtree(home / "work")
        self._first = self._new_site()
        self.current = self._first

    @contextmanager
    def hosts(self) -> Iterator[list[Host]]:
        """The hosts for one job. What a machine has in memory ends with the block."""
        work = self.current.disks[0].path
        if self._recipe["machines"] == "same":
            yield [Host(work, {})]
            return
        is_pair = self._recipe["hosts"] == "two"
        has_names = has_host_names(self._recipe)
        names = [f"{self.current.name}-{number}" for number in range(len(self.current.homes))]
        addresses = self._home / "addresses"
        addresses.write_text(f"127.0.0.1 localhost {' '.join(names)}\n")
        of_job = job_of_two_hosts() | NO_HOST_WAIT if is_pair else {}
        with ExitStack() as stack:
            hosts = []
            for number, home in enumerate(self.current.homes):
                memory = stack.enter_context(tempfile.TemporaryDirectory(prefix="seamark-"))
                variables = machines.variables_of(memory, self._recipe) | of_job
                variables |= {"XDG_STATE_HOME": home, "XDG_CACHE_HOME": home}
                variables |= {"PET_NODE_RANK": str(number)} if is_pair else {}
                disk = self.current.disks[number]
                hosts.append(Host(work, variables, names[number] if has_names else "", disk.path, addresses))
            yield hosts

    def change(self) -> None:
        """Does what happens between two jobs."""
        match self._recipe["next_job"]:
            case "usual" if self._recipe["machines"] != "same":
                self._leave()
                self.current = self._new_site()
            case "returned" if self.current is self._first:
                self._leave()
                self.current = self._new_site()
            case "returned":
                self._leave()
                self.current = self._first
                for number, disk in enumerate(self.current.disks):
                    disk.move(self._work_of(number))
            case "renamed":
                self.current = self.current._replace(name=f"machine{next(self._numbers)}")
            case "moved":
                self._leave()
            case "copied":
                self.current = self.current._replace(disks=[self._copy_of(disk) for disk in self.current.disks])
            case "linked" | "emptied" | "removed":
                for disk in self.current.disks:
                    self._change_output_folders(disk)

    def gather(self) -> None:
        """Puts the files of the last job's hosts into ``home/work``, where those of the reference are too."""
        for link in filter(Path.is_symlink, self._links):
            target = link.readlink()
            link.unlink()
            target.rename(link)
        first, *rest = self.current.disks
        work = self._work_of(0)
        if first.path != work:
            if work.exists():
                work.rename(self._new_path())
            first.move(work)
        for disk in rest:
            shutil.copytree(disk.path, work, symlinks=True, copy_function=_copy_if_new, dirs_exist_ok=True)

    def _new_site(self) -> Site:
        hosts = 2 if self._recipe["hosts"] == "two" else 1
        disks = [Disk(self._work_of(number)) for number in range(hosts)]
        for disk in disks:
            self._others.furnish(disk)
        self.disks += disks
        homes = [self._stack.enter_context(tempfile.TemporaryDirectory(prefix="seamark-")) for _ in range(hosts)]
        return Site(f"machine{next(self._numbers)}", disks, homes)

    def _leave(self) -> None:
        for disk in self.current.disks:
            disk.move(self._new_path())

    def _copy_of(self, disk: Disk) -> Disk:
        copy = Disk(shutil.copytree(disk.path, self._new_path(), symlinks=True))
        copy.expected = dict(disk.expected)
        self.disks.append(copy)
        return copy

    def _change_output_folders(self, disk: Disk) -> None:
        for folder in disk.output_folders():
            if self._recipe["next_job"] == "linked":
                folder.symlink_to(folder.rename(self._new_path()))
                self._links.append(folder)
                continue
            disk.forget(str(folder.relative_to(disk.path)))
            if self._recipe["next_job"] == "removed":
                shutil.rmtree(folder)
            else:
                _empty(folder)

    def _work_of(self, host: int) -> Path:
        return self._home / (f"work-{host}" if host else "work")

    def _new_path(self) -> Path:
        # Beside the first working directory, because the script and the records are found through "..".
        return self._home / f"disk-{next(self._numbers)}"


def _copy_if_new(source: str, target: str) -> None:
    # Where each host saves a checkpoint, the reference has that of rank 0.
    if not Path(target).exists():
        shutil.copy2(source, target)


def _empty(folder: Path) -> None:
    for path in folder.iterdir():
        if path.is_dir() and not path.is_symlink():
            shutil.rmtree(path)
        else:
            path.unlink()
