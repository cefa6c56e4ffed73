"""Draws where a script's batches come from, and compares them with those of the reference."""

from __future__ import annotations

import random
from collections.abc import Sequence

from recipes.choices import PLAIN, WIDE_DATA, Recipe, is_valid, recipe_of

DRAWN = [name for name in WIDE_DATA if name != "compares_batches"]
MORE_LIKELY = {
    "source": ["usual", "sampler", "sampler"],
    "randomness": ["torch", "numpy", "random"],
    "reading": ["iteration"],
    "prefetch": ["no", "no"],
}
"""Further lots for some values."""


def wide_data_of(seed: int, **given: str) -> Recipe:
    """The seed's whole recipe with its choices of data, overridden by the given ones, for `recipe_of`."""
    chance = random.Random(f"{seed} wide data")
    recipe = recipe_of(seed, **given) | {"compares_batches": "yes"}
    if recipe["failure"] == "no":
        recipe["failure"] = given.get("failure", "kill")
    # The start method must not change the other choices, so it yields to them.
    start_method = recipe["start_method"]
    recipe["start_method"] = PLAIN["start_method"]
    given.pop("start_method", None)
    for name in DRAWN:
        lots = WIDE_DATA[name] + MORE_LIKELY.get(name, [])
        wishes = [given[name]] if name in given else chance.sample(lots, len(lots))
        wished = (recipe | {name: value} for value in wishes)
        candidates = (each | _displaced(each) | given for each in wished)
        recipe = next(filter(is_valid, candidates), recipe)
    with_start_method = recipe | {"start_method": start_method}
    return with_start_method if is_valid(with_start_method) else recipe


def _displaced(recipe: Recipe) -> Recipe:
    """The plainest value for each of the usual choices of data that can't be combined with the recipe's source."""
    alone = PLAIN | {"trainer": recipe["trainer"], "source": recipe["source"]}
    return {each: PLAIN[each] for each in ("data", "workers") if not is_valid(alone | {each: recipe[each]})}


def other_batches(wanted: Sequence[str], found: Sequence[str], *, allows_further: bool) -> str:
    """Describes the first batch that differs between two runs of a rank, or returns "".

    A record has the place of a batch and its checksum. A job repeats places, but each time with the reference's batch.
    """
    known, seen = set(wanted), set(found)
    further = [] if allows_further else [record for record in found if record not in known]
    missing = [record for record in wanted if record not in seen]
    places = list(dict.fromkeys(record.rpartition(" ")[0] for record in further + missing))
    if not places:
        return ""
    return f"{places[0]} {'differs' if further else 'is missing'}, and {len(places) - 1} more"
