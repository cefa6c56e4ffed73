"""Draws the habits of a script whose state is hard to save, and what its user changes while the run is unfinished."""

from __future__ import annotations

import random
import sys

from recipes.choices import BETWEEN_JOBS, HABITS, IN_A_JOB, PLAIN, Recipe, is_valid

SHARES = {"data_state": 0.25, "side_data": 0.7, "memory": 0.2, "top": 0.25, "change": 0.45}
"""The share of the seeds that want each choice. Those that only a custom loop can have need a larger one."""
NEED_PYTHON_3_15 = ("frozendict", "t_strings")


def with_habits(recipe: Recipe, seed: int, given: Recipe) -> Recipe:
    """The recipe with the seed's habits and what they need, as far as the given choices allow."""
    chance = random.Random(f"{seed} habits")
    for name, share in SHARES.items():
        values = [value for value in HABITS[name][1:] if is_in_this_python(value)]
        chance.shuffle(values)
        wishes = values if chance.random() < share else []
        if name in given:
            wishes = [given[name]]
        candidates = (recipe | _needs(recipe | {name: value}) | {name: value} | given for value in wishes)
        recipe = next(filter(is_valid, candidates), recipe)
    return recipe


def is_in_this_python(value: str) -> bool:
    return value not in NEED_PYTHON_3_15 or sys.version_info >= (3, 15)


def _needs(recipe: Recipe) -> Recipe:
    """The changes to a recipe without which its habits would be invalid or mean nothing."""
    needs = {}
    if recipe["data_state"] != "no":
        needs |= {name: PLAIN[name] for name in ("data", "source", "reading")}
    if recipe["data_state"].startswith("worker"):
        needs["workers"] = "persistent"
    if recipe["failure"] == "no":
        needs["failure"] = "kill"
    if recipe["change"] in BETWEEN_JOBS:
        needs["second_failure"] = "sigterm"
    if recipe["change"] in IN_A_JOB:
        needs |= {name: "kill" for name in ("failure", "second_failure") if recipe[name] == "sigterm"}
    if recipe["change"] == "code_in_job":
        needs["place"] = "script"
    if recipe["change"] == "more_epochs" and recipe["stages"] != "new_optimizer":
        needs["stages"] = "one"
    return needs
