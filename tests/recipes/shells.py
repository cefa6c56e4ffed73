"""The shell scripts of the choice ``shell``, and what only they can get wrong."""

from __future__ import annotations

import itertools
import shlex
import sys
from pathlib import Path

from recipes.choices import Recipe
from recipes.records import records

LOG = "train.log"
COMMANDS = {
    "tee": "{python} ../train.py | tee {log}",
    "tee_unbuffered": "PYTHONUNBUFFERED=1 {python} ../train.py | tee {log}",
    "rm_rf": "rm -rf out\n{python} ../train.py\ncp out/config.yaml used.yaml",
    "in_a_row": "for seed in 1 2; do\n    {python} ../train.py $seed\ndone",
}
TWO_RANKS = "-m torch.distributed.run --standalone --local-addr 127.0.0.1 --nproc-per-node 2"


def shell_script_of(recipe: Recipe) -> str:
    python = shlex.quote(sys.executable)
    if recipe["parallelism"] != "no":
        python += f" {TWO_RANKS}"
    lines = ["set -eo pipefail"]
    # Each further job runs the shell from its start.
    if recipe["machines"] == "same" and "sigterm" not in (recipe["failure"], recipe["second_failure"]):
        lines.append("echo started >> shell.txt")
    lines.append(COMMANDS[recipe["shell"]].format(python=python, log=LOG))
    return "".join(f"{line}\n" for line in lines)


def has_only_repeated_lines(plain: Path, job: Path) -> bool:
    """Whether the job's log would be that of the reference if it had each line once."""
    wanted, found = ((home / "work" / LOG).read_text().splitlines() for home in (plain, job))
    return list(dict.fromkeys(found)) == wanted


def trainings_in(plain: Path) -> list[list[str]]:
    """For each program that the reference has run, the checksums of its updates."""
    updates = (record.split() for record in records(plain, "updates-0"))
    return [[checksum for _, checksum in own] for _, own in itertools.groupby(updates, key=lambda each: each[0])]


def has_trained_again(plain: Path, job: Path) -> bool:
    """Whether the job has made an update of the first training after one of the last."""
    trainings = trainings_in(plain)
    of_first = set(trainings[0]) - set(trainings[-1])
    of_last = set(trainings[-1]) - set(trainings[0])
    checksums = (record.split()[1] for record in records(job, "updates-0"))
    return not of_first.isdisjoint(itertools.dropwhile(lambda each: each not in of_last, checksums))
