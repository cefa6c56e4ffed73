"""Draws a run's text logs, its files for each rank, a save that is cut, and a shell around its script."""

from __future__ import annotations

import random

from recipes.choices import FILE_HABITS, WITHIN_A_JOB, Recipe, is_valid

SHARES = {"shell": 0.55, "cut_save": 0.75, "rank_file": 0.6, "foreign_line": 0.6, "text_log": 0.7}
"""The share of the seeds that want each choice. Only a custom loop has a shell, and the machines rule out some."""
WRITES_TO_BUCKET = 20
WRITES_TO_DISK = 40
"""About the writes of one checkpoint with its files. On a disk, each file takes several."""


def with_file_habits(recipe: Recipe, seed: int, given: Recipe) -> Recipe:
    """The recipe with the seed's further choices and what they need, as far as the given choices allow."""
    chance = random.Random(f"{seed} file habits")
    drawn = {name: chance.choice(values[1:]) for name, values in FILE_HABITS.items()}
    drawn |= {name: chance.choice(FILE_HABITS[name]) for name in ("log_suffix", "log_ranks")}
    drawn["cut_write"] = str(chance.randint(1, WRITES_TO_BUCKET if recipe["machines"] == "bucket" else WRITES_TO_DISK))
    drawn |= given
    wishes = [name for name, share in SHARES.items() if chance.random() < share and name not in given]
    for name in SHARES:
        if given.get(name, "no") != "no":
            recipe = recipe | _machines_for(name, recipe) | _needs(name, recipe, drawn) | given
    for name in wishes:
        candidate = recipe | _needs(name, recipe, drawn) | {name: drawn[name]} | given
        if is_valid(candidate):
            recipe = candidate
    return recipe


def _machines_for(name: str, recipe: Recipe) -> Recipe:
    """Only a given choice changes the machines, so that their shares stay as they are drawn."""
    if name == "cut_save" and recipe["machines"] == "same":
        return {"machines": "directory"}
    if name == "foreign_line" or (name == "shell" and recipe["shell"] in WITHIN_A_JOB):
        return {"machines": "same"}
    return {}


def _needs(name: str, recipe: Recipe, drawn: Recipe) -> Recipe:
    """The changes to a recipe without which the drawn value of a choice would be invalid or mean nothing."""
    needs = {}
    value = drawn[name]
    if name in ("text_log", "foreign_line"):
        needs |= {each: drawn[each] for each in ("text_log", "log_suffix", "log_ranks")}
    if name == "cut_save":
        needs["cut_write"] = drawn["cut_write"]
    if value in ("periodic", "after_kill"):
        needs["failure"] = "kill"
    if value in ("emergency", "after_sigterm"):
        needs |= {"failure": "sigterm", "rollback": "short"}
    if name == "shell":
        needs["device"] = "cpu"
    if value in WITHIN_A_JOB:
        needs |= {each: "kill" for each in ("failure", "second_failure") if recipe[each] == "sigterm"}
    if value == "rm_rf" or (value == "in_a_row" and recipe["output"] == "no"):
        needs["output"] = "new"
    if value == "in_a_row":
        needs["split"] = "no"
    return needs
