"""Runs the jobs of a trial in a directory in use, and finds the files of others that they overwrite or upload."""

from __future__ import annotations

from contextlib import ExitStack
from pathlib import Path

from recipes.choices import Recipe
from recipes.others import Others
from recipes.pauses import acting_in_pauses
from recipes.runners import Runners
from recipes.sites import Sites
from recipes.uploads import wrongly_stored


class JobsInUse(ExitStack):
    """The jobs of one trial. Leaving the block removes what their machines have outside of ``home``.

    Attributes:
        of_others: the names of all files that others have written, on any disk.
        overwritten: those that have not had their content at some time.
        uploaded: the files and secrets that the checkpoint directory has had after some job, and must not have.
    """

    def __init__(self, runners: Runners, home: Path, recipe: Recipe, seed: int) -> None:
        super().__init__()
        self._runners = runners
        self._home = home
        self._recipe = recipe
        self._others = Others(home, recipe, seed)
        self._sites = Sites(home, recipe, self._others, self)
        self._has_run = False
        self.of_others: set[str] = set()
        self.overwritten: set[str] = set()
        self.uploaded: set[str] = set()

    def run_next(self, checkpoint_dir: str) -> int:
        """Runs a job, with all that happens before and during it, and returns its exit code."""
        if self._has_run:
            self._sites.change()
            for disk in self._sites.current.disks:
                self._others.work(disk, is_between_jobs=True)
        self._has_run = True
        try:
            with self._sites.hosts() as hosts, acting_in_pauses(self._home / "records", self._act):
                return self._runners.run_job(self._home, self._recipe, checkpoint_dir, hosts)
        finally:
            self._others.end_programs()
            self._check_disks()
            if checkpoint_dir:
                self.uploaded.update(wrongly_stored(checkpoint_dir))

    def gather(self) -> None:
        self._sites.gather()

    def _act(self) -> None:
        # The next edit would hide what the job has done to a file when it resumed.
        self._check_disks()
        for disk in self._sites.current.disks:
            self._others.work(disk, is_between_jobs=False)
            self._others.run_programs(disk)

    def _check_disks(self) -> None:
        for disk in self._sites.disks:
            self.of_others.update(disk.expected)
            self.overwritten.update(disk.overwritten())
