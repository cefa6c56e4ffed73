"""What the user and other programs do in a working directory, before, during and between jobs."""

from __future__ import annotations

import itertools
import json
import os
import random
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

from recipes import made_up_secrets
from recipes.checkouts import Upstream
from recipes.choices import Recipe
from recipes.disks import Disk, marked

NOTES = "notes.txt"
MODULE = "analysis.py"
REMARKS = "remarks.md"
"""The only file of others in an output folder, and so the only one that may be stored."""
LOGS_OF_SECOND_RUN = ("runs/other/log-0.txt", "log-other.csv")
CHECKOUT_FOLDERS = {"top": ".", "below": "library"}


class Others:
    """The activities of a recipe. Each one enters what it writes into ``Disk.expected``."""

    def __init__(self, home: Path, recipe: Recipe, seed: int) -> None:
        self._recipe = recipe
        self._seed = seed
        self._chance = random.Random(f"{seed} others")
        self._versions = itertools.count(1)
        self._processes = ExitStack()
        self._second_runs: dict[Disk, subprocess.Popen] = {}
        folder = CHECKOUT_FOLDERS.get(recipe["git_pull"])
        self._upstream = Upstream(home / "upstream", folder) if folder else None

    def furnish(self, disk: Disk) -> None:
        """Gives a new disk the files that each machine has."""
        for name in (NOTES, MODULE):
            disk.write(name, marked(name, 0))
        if self._recipe["dataset"] == "yes":
            disk.write("dataset/part-0.csv", marked("dataset/part-0.csv", 0))
        if self._upstream:
            self._upstream.pull(disk)

    def work(self, disk: Disk, *, is_between_jobs: bool) -> None:
        """Does what the user does both during and between jobs."""
        version = next(self._versions)

        def is_due(name: str) -> bool:
            # A file that only changes while jobs train looks most like an output, so a seed has some of these.
            return not is_between_jobs or random.Random(f"{self._seed} {name}").random() < 0.5

        if self._recipe["edits"] == "yes" and is_due(NOTES):
            disk.write(NOTES, disk.text_of(NOTES) + marked(NOTES, version))
        if self._recipe["edits"] == "yes" and is_due(MODULE):
            disk.replace(MODULE, marked(MODULE, version))
        for name in filter(is_due, self._new_files(version)):
            disk.write(name, marked(name, version))
        # Remarks may be stored as outputs. Only an edit after the job shows that the stored ones must not replace them.
        for folder in disk.output_folders() if self._recipe["remarks"] == "yes" else ():
            name = str(folder.relative_to(disk.path) / REMARKS)
            disk.write(name, marked(name, version))
        if self._upstream and is_due("pull"):
            self._upstream.commit(version)
            self._upstream.pull(disk)
        if self._recipe["chmod"] == "yes":
            # It fails if a thread of the job renames a file meanwhile, and still changes the rest.
            subprocess.run(["chmod", "-R", "o-rwx", disk.path], capture_output=True, check=False)

    def run_programs(self, disk: Disk) -> None:
        """Lets the second run write, and starts a viewer. Their processes live until `end_programs`."""
        if self._recipe["second_run"] == "yes":
            self._advance_second_run(disk)
        if self._recipe["viewer"] != "no":
            self._start_viewer(disk)

    def end_programs(self) -> None:
        # Each of them ends when its input is closed.
        self._processes.close()
        self._second_runs.clear()

    def _new_files(self, version: int) -> list[str]:
        names = []
        if self._recipe["private_files"] == "yes":
            names += ["todo.md", f"letter-{version}.txt", f"private/diary-{version}.txt"]
        if self._recipe["dataset"] == "yes":
            names += [f"dataset/part-{version}.csv", f"downloads/set-{version}/rows.csv"]
        if self._recipe["dropped_secrets"] == "yes":
            names += made_up_secrets.DROPPED
        return names

    def _advance_second_run(self, disk: Disk) -> None:
        if disk not in self._second_runs:
            command = [sys.executable, "-I", "-S", Path(__file__).with_name("second_run.py")]
            process = subprocess.Popen(command, cwd=disk.path, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
            self._second_runs[disk] = self._processes.enter_context(process)
            disk.expected |= dict.fromkeys(LOGS_OF_SECOND_RUN, b"")
        process = self._second_runs[disk]
        version = next(self._versions)
        checkpoints = ("runs/other/last.pt", f"runs/other/epoch-{version}.pt", "other.pt", f"epoch-{900 + version}.pt")
        for name in (*LOGS_OF_SECOND_RUN, *checkpoints):
            text = marked(name, version)
            print(json.dumps([name, text]), file=process.stdin, flush=True)
            assert process.stdout.readline() == "written\n", "the second run has ended"
            earlier = disk.text_of(name) if name in LOGS_OF_SECOND_RUN else ""
            disk.expected[name] = (earlier + text).encode()

    def _start_viewer(self, disk: Disk) -> None:
        names = [str(path.relative_to(disk.path)) for path in sorted(disk.path.rglob("*")) if path.is_file()]
        of_job = [name for name in names if name not in disk.expected and not _is_seamarks(name)]
        mode = os.O_RDWR if self._recipe["viewer"] == "read_write" else os.O_RDONLY
        for name in self._chance.sample(of_job, len(of_job)):
            try:
                file = os.open(disk.path / name, mode)
            except FileNotFoundError:
                # Only rank 0 waits, so another rank or a thread may have removed it.
                continue
            self._processes.enter_context(subprocess.Popen(["cat"], stdin=subprocess.PIPE, pass_fds=[file]))
            os.close(file)
            return


def _is_seamarks(name: str) -> bool:
    return any(part.startswith(("_seamark", ".seamark")) for part in Path(name).parts)
