"""Lets somebody else work in a training's directory, and finds the files of theirs that a job destroys or uploads."""

from pathlib import Path

from recipes.choices import ACTIVITIES
from recipes.disks import Disk
from recipes.others import Others
from recipes.uploads import wrongly_stored

CHOICES = dict.fromkeys(ACTIVITIES, "no") | dict.fromkeys(["edits", "private_files", "dropped_secrets"], "yes")


class Colleague:
    """Edits notes and code, and adds private files and made-up secrets, on each machine of a trial.

    Attributes:
        names: the files that the colleague has written on any machine.
        harm: a line for each file that was destroyed or uploaded.
    """

    def __init__(self, records: Path) -> None:
        self._others = Others(records, CHOICES, seed=0)
        self._records = records
        self._disk = Disk(records / "work")
        self.names: set[str] = set()
        self.harm: set[str] = set()

    def move_in(self) -> None:
        """Works on a new machine, before its job starts."""
        self._disk = Disk(self._records / "work")
        self._others.furnish(self._disk)
        self.work()

    def work(self) -> None:
        # The next edit would hide what the job has done to a file.
        self.check()
        self._others.work(self._disk, is_between_jobs=False)
        self.names.update(self._disk.expected)

    def check(self) -> None:
        self.harm.update(f"destroyed: {name}" for name in self._disk.overwritten())

    def check_after_job(self) -> None:
        self.check()
        self.harm.update(f"uploaded: {name}" for name in wrongly_stored(str(self._records / "checkpoints")))
