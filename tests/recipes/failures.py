"""Plans the lines at which a script fails, and reads the scripts that are kept together with their plans."""

from __future__ import annotations

import random
from collections import Counter
from pathlib import Path
from typing import NamedTuple

from recipes import machines, records
from recipes.choices import Recipe, from_description, writers_in
from recipes.in_use import is_in_use
from recipes.runners import ranks_of
from recipes.script import statements
from recipes.shells import trainings_in

APPENDED = ("csv", "jsonl", "tensorboard")
KEPT = Path(__file__).with_name("kept")
"""Has a file ``SEED.txt`` for each kept script: a comment with its choices, and then the script with its failures."""


class Plan(NamedTuple):
    """A script, and by line the call that fails."""

    script: str
    failures: dict[int, str]


def kept_plan(seed: int) -> tuple[Recipe, Plan]:
    """A seed's choices, script and failures as they once were, whatever the generator draws now."""
    choices, *lines = (KEPT / f"{seed}.txt").read_text().splitlines(keepends=True)
    script = []
    failures = {}
    for line in lines:
        if line.lstrip().startswith("probe.fail("):
            failures[len(script) + 1] = line.strip()
        else:
            script.append(line)
    return from_description(choices.removeprefix("#")), Plan("".join(script), failures)


def failure_kinds(recipe: Recipe) -> list[str]:
    kinds = [kind for kind in (recipe["failure"], recipe["second_failure"]) if kind != "no"]
    return ["vanish" if kind == "kill" and machines.vanishes(recipe) else kind for kind in kinds]


def planned_failures(script: str, plain: Path, recipe: Recipe, seed: int) -> dict[int, str]:
    """By line, the call that fails. Each line draws a lot by its text, so a plainer script mostly keeps the place."""
    calls, texts, earliest = {}, statements(script.replace("self.", "")), 0
    for number, kind in enumerate(failure_kinds(recipe)):
        chance = random.Random(f"{seed} {number}")
        share, rank = chance.random(), chance.randrange(2) % ranks_of(recipe)
        lines = records.visits(plain, rank)
        last = lines[-1][1]
        # As docs/train/same-run.md says, a job that is stopped before its first step leaves no run.
        needs_run = recipe["output"] != "no" or recipe["handler"] != "no" or recipe["log"] in APPENDED
        needs_run |= bool(writers_in(recipe)) or recipe["rank_file"] != "no" or recipe["text_log"] != "no"
        first = min(5, last) if kind == "sigterm" and (needs_run or recipe["trainer"] != "no") else 0
        if is_in_use(recipe) and kind in ("sigterm", "vanish"):
            # The job has to pause for the others, and to take a checkpoint after that.
            first = min(max(5, last // 2 if kind == "vanish" else 0), last)
        if recipe["change"] != "no":
            # The change has to come in the midst of the training.
            first, lines = min(5, last - 2), [(line, updates) for line, updates in lines if updates < last - 1]
        if recipe["foreign_line"] == "after_kill" and kind == "vanish":
            first = last // 2
        # Of trainings in a row, the last one fails, when it has a run.
        start = last - len(trainings_in(plain)[-1]) if recipe["shell"] == "in_a_row" else 0
        if start:
            first = min(start + 5, last)
        cuts = number == 0 and recipe["cut_save"] != "no"
        if cuts:
            # A checkpoint has to come before the one that is cut, and the training has to go on after it.
            first = max(first, start + (last - start) // 3)
            end = max(first + 1, start + 2 * (last - start) // 3)
            lines = [(line, updates) for line, updates in lines if updates <= end]
        elif recipe["rollback"] == "long" and number == 0:
            # The last step has a snapshot.
            first, lines = int(0.8 * last), [(line, updates) for line, updates in lines if updates < last - 1]
        # Before a return to the first machine, the job on the second one has to train too.
        stay = min(8, last // 5) if recipe["next_job"] == "returned" and number == 0 else 0
        if stay:
            lines = [(line, updates) for line, updates in lines if updates <= max(first + 1, last - stay)]
        early = Counter(line for line, updates in lines if updates < max(first, earliest))
        visits = Counter(line for line, _ in lines) - early
        lots = {
            line: random.Random(f"{seed} {number} {texts[line]}").expovariate(min(count, 8))
            for line, count in visits.items()
            if line not in calls
        }
        line = min(lots, key=lots.get)
        visit = early[line] + int(share * visits[line])
        calls[line] = f'probe.fail({number}, "{kind}", rank={rank}, visit={1 + visit}{", cuts=True" * cuts})'
        if recipe["rollback"] == "long" or stay:
            # An earlier failure would add snapshots. Visits count across restarts, so this one often hits the replay.
            earliest = [updates for each, updates in lines if each == line][visit]
            if stay:
                earliest = min(earliest + stay, last)
    return calls
