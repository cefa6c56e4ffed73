"""Draws what happens in a working directory that is in use, and what these choices need of the others."""

from __future__ import annotations

import random

from recipes.choices import ACTIVITIES, IN_USE, PLAIN, Recipe, is_valid, outputs_of, recipe_of

ACTIVITY_SHARE = 0.5
TWO_HOSTS_SHARE = 0.1
ON_ANY_MACHINE = ("usual", "moved", "copied", "linked")
"""The values of ``next_job`` that need no stored outputs."""


def is_in_use(recipe: Recipe) -> bool:
    return any(recipe[name] != PLAIN[name] for name in IN_USE)


def in_use_of(seed: int, **given: str) -> Recipe:
    """The choices of `outputs_of` and those of a directory in use, overridden by the given ones, for `recipe_of`."""
    chance = random.Random(f"{seed} in use")
    wishes = {name: _drawn_activity(chance, name) for name in ACTIVITIES}
    wishes["hosts"] = "two" if chance.random() < TWO_HOSTS_SHARE else "one"
    # The empty machine and the return to a used one differ most from the rest.
    wishes["next_job"] = chance.choice([*IN_USE["next_job"], "usual", "returned"])
    chosen = outputs_of(seed)
    for name, value in wishes.items():
        wish = {name: given.get(name, value)}
        candidate = chosen | wish
        candidate |= _needs(PLAIN | wish, recipe_of(seed, **candidate), chance)
        known = {each: given[each] for each in given if each in candidate or each not in IN_USE}
        if name in given or is_valid(recipe_of(seed, **candidate | known)):
            chosen = candidate
    return chosen | given


def _drawn_activity(chance: random.Random, name: str) -> str:
    return chance.choice(ACTIVITIES[name][1:]) if chance.random() < ACTIVITY_SHARE else "no"


def _needs(wish: Recipe, recipe: Recipe, chance: random.Random) -> Recipe:
    """The changes to a recipe without which a wish would mean nothing."""
    needs = {}
    next_job = wish["next_job"]
    if recipe["machines"] == "same" and (wish["hosts"] == "two" or next_job not in ON_ANY_MACHINE):
        needs["machines"] = chance.choice(["bucket", "directory"])
    stays = needs.get("machines", recipe["machines"]) == "same"
    if next_job != "usual" and stays:
        needs["failure"] = "sigterm"
    elif "machines" in needs and recipe["failure"] == "exception":
        needs["failure"] = "kill"
    if next_job == "returned" and recipe["second_failure"] not in ("kill", "sigterm"):
        needs["second_failure"] = chance.choice(["kill", "sigterm"])
    if next_job in ("linked", "emptied", "removed") and recipe["output"] == "no":
        needs["output"] = "new"
    if wish["hosts"] == "two":
        needs["device"] = "cpu"
        needs["parallelism"] = "ddp" if recipe["parallelism"] == "no" else recipe["parallelism"]
        needs["checkpoints"] = "rotated" if recipe["checkpoints"] == "resumed" else recipe["checkpoints"]
    return needs
