"""The command behind ``scripts/test-recipes.sh``."""

from __future__ import annotations

import importlib.util
import itertools
import shutil
import sys
import tempfile
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import click

from recipes.choices import (
    CHOICES,
    COMPATIBLE_PAIRS,
    IN_A_JOB,
    PLAIN,
    covering_seeds,
    described,
    has_host_names,
    is_valid,
    outputs_of,
    packages_for,
    pairs_in,
    recipe_of,
)
from recipes.cuts import cut_in
from recipes.falls import falls_in
from recipes.file_habits import with_file_habits
from recipes.full_host import full_host_of
from recipes.habits import with_habits
from recipes.hosts import can_have_names
from recipes.in_use import in_use_of
from recipes.records import terminal
from recipes.rollbacks import summary
from recipes.runners import ranks_of, started
from recipes.script import script_of
from recipes.trial import Verdict, checked_resumes, measured_rollbacks, reduced, try_recipe
from recipes.wide_data import wide_data_of
from support.checkout import CACHE
from support.container import can_mock_containers

KEPT = CACHE / "recipes"


@click.command()
@click.argument("words", nargs=-1, metavar="[SEED]... [CHOICE=VALUE]...")
@click.option("--cover", type=click.IntRange(1), help="Take so many seeds from SEED on, which cover the most pairs.")
@click.option("--count", type=click.IntRange(1), help="Take so many consecutive seeds from SEED on.")
@click.option("--outputs", is_flag=True, help="Also draw files and logs, empty machines, cut saves and a shell.")
@click.option("--in-use", is_flag=True, help="Also draw files, machines, and what others do in the working directory.")
@click.option("--full-host", is_flag=True, help="Train a large state, and draw the host's memory and disk.")
@click.option("--wide-data", is_flag=True, help="Also draw samplers, iterators and files, and compare every batch.")
@click.option("--plain", is_flag=True, help="Make only the given choices. The seed then only places the failures.")
@click.option("--reduce", "reduces", is_flag=True, help="Reduce each failing script to the choices that matter.")
@click.option("--without-daemons", is_flag=True, help="Test only the client library, unless a seed has a shell.")
@click.option("--visible-gpus", is_flag=True, help="For device=gpu, use the GPUs of this shell instead of simulating.")
@click.option("--show", is_flag=True, help="Only print the scripts.")
@click.option("--jobs", type=click.IntRange(1, 32), default=4, show_default=True, help="Scripts that run at a time.")
def main(
    words,
    cover,
    count,
    outputs,
    in_use,
    full_host,
    wide_data,
    plain,
    reduces,
    without_daemons,
    visible_gpus,
    show,
    jobs,
):
    """Runs generated training scripts with --auto-resume and failures, and compares them with plain Python.

    \b
      scripts/test-recipes.sh 50000 --count 100              100 new scripts
      scripts/test-recipes.sh 50000 --count 100 --outputs    with gzip, SQLite and so on, and on empty machines
      scripts/test-recipes.sh 50000 --count 100 --in-use     beside edits, a second run, secrets and so on
      scripts/test-recipes.sh 50000 --count 100 --full-host  with little memory, a slow disk or a late peak
      scripts/test-recipes.sh 50000 --count 100 --wide-data  with own samplers, prefetchers, open files and so on
      scripts/test-recipes.sh 50000 --cover 400              nearly all compatible pairs of choices
      scripts/test-recipes.sh 50000 --count 9 change=rate    an edit between two jobs, which must be refused
      scripts/test-recipes.sh 17 --reduce --without-daemons  the choices that make a seed fail
      scripts/test-recipes.sh 1 2 3 --plain scaler=overflows failure=kill

    tests/recipes/choices.py lists the choices. The files of a failing seed stay in .cache/recipes.
    """
    seeds = [int(word) for word in words if word.isdecimal()] or [0]
    given = dict(word.partition("=")[::2] for word in words if not word.isdecimal())
    for name, value in given.items():
        if value not in CHOICES.get(name, ()):
            raise click.UsageError(f"{name}={value} is no choice: take one of {', '.join(CHOICES.get(name, CHOICES))}")
    seeds = covering_seeds(seeds[0], cover) if cover else range(seeds[0], seeds[0] + count) if count else seeds
    chosen = {seed: outputs_of(seed) | given if outputs else given for seed in seeds}
    if in_use:
        chosen = {seed: in_use_of(seed, **given) for seed in seeds}
    if without_daemons:
        chosen = {seed: each | {"hosts": "one"} for seed, each in chosen.items()}
    # Only an agent learns why a rank was killed.
    can_peak = not without_daemons and can_mock_containers()
    if not can_peak and given.get("peak", "no") != "no":
        raise click.UsageError("peak=late needs the daemons, root and `unshare`")
    if full_host:
        off = {} if can_peak else {"peak": "no"}
        chosen = {seed: full_host_of(seed, **each | off) for seed, each in chosen.items()}
    if wide_data and plain:
        chosen = {seed: {"compares_batches": "yes"} | each for seed, each in chosen.items()}
    elif wide_data:
        chosen = {seed: wide_data_of(seed, **each) for seed, each in chosen.items()}
    recipes = {seed: PLAIN | each if plain else recipe_of(seed, **each) for seed, each in chosen.items()}
    if outputs and not plain:
        recipes = {seed: with_file_habits(recipe, seed, given) for seed, recipe in recipes.items()}
    if not plain:
        recipes = {seed: with_habits(recipe, seed, given) for seed, recipe in recipes.items()}
    if without_daemons:
        # Only the daemons copy a job's code.
        recipes |= {seed: recipe | {"change": "no"} for seed, recipe in recipes.items() if recipe["change"] in IN_A_JOB}
    recipes = {seed: recipe for seed, recipe in recipes.items() if is_valid(recipe)}
    if not recipes:
        raise click.UsageError("these choices can't be combined: see the conflicts in tests/recipes/choices.py")
    if show:
        click.echo("\n".join(f"# {described(recipe)}\n{script_of(recipe)}" for recipe in recipes.values()))
        return
    packages = sorted(set().union(*map(packages_for, recipes.values())))
    if missing := [name for name in packages if not importlib.util.find_spec(name)]:
        raise click.UsageError(f"these writers need further packages: .venv/bin/pip install {' '.join(missing)}")
    has_bucket = any(recipe["machines"] == "bucket" for recipe in recipes.values())
    if has_bucket and not shutil.which("weed"):
        raise click.UsageError("machines=bucket needs SeaweedFS: scripts/provision.sh seaweedfs -- COMMAND")
    if any(map(has_host_names, recipes.values())) and not can_have_names():
        raise click.UsageError("hosts=two, next_job=renamed and next_job=returned need root and `unshare`")
    covered = set().union(*map(pairs_in, recipes.values()))
    click.echo(f"{len(recipes)} scripts cover {len(covered)} of {len(COMPATIBLE_PAIRS)} compatible pairs of choices")
    click.echo(f"ranks: {counted(map(ranks_of, recipes.values()))}")
    click.echo(f"machines: {counted(recipe['machines'] for recipe in recipes.values())}")
    with (
        tempfile.TemporaryDirectory(prefix="seamark-") as place,
        started(
            Path(place), has_daemons=not without_daemons, simulates=not visible_gpus, has_bucket=has_bucket
        ) as runners,
        ThreadPoolExecutor(jobs) as pool,
    ):
        results = list(pool.map(lambda seed: check(runners, Path(place), recipes[seed], seed, reduces), recipes))
    verdicts, rollbacks, resumes, rungs = zip(*results, strict=True)
    click.echo(summary(rollbacks))
    for outcome, count in Counter(outcome for each in resumes for outcome in each).most_common():
        click.echo(f"{count} resumes: {outcome}")
    click.echo(f"{rungs.count([])} scripts have had no fall; falls to {counted(itertools.chain(*rungs))}")
    click.echo(f"passed: {counted(each.kind for each in verdicts if not each.is_failure)}")
    click.echo(f"failed: {counted(each.kind for each in verdicts if each.is_failure)}")
    sys.exit(any(verdict.is_failure for verdict in verdicts))


def counted(names):
    return ", ".join(f"{name}: {count}" for name, count in Counter(names).most_common()) or "none"


def check(runners, place, recipe, seed, reduces):
    """Tries one seed, keeps the files of its last failure, and returns its verdict, rollbacks, resumes and falls."""

    def attempt(recipe, kind=None):
        try:
            verdict = try_recipe(runners, place / str(seed), recipe, seed)
        except AssertionError as error:
            verdict = Verdict("no verdict", str(error).partition("\n")[0])
        if verdict.is_failure and kind in (None, verdict.kind):
            shutil.rmtree(KEPT / str(seed), ignore_errors=True)
            shutil.copytree(place / str(seed), KEPT / str(seed), symlinks=True)
        return verdict

    began = time.monotonic()
    kind, detail = verdict = attempt(recipe)
    seconds = time.monotonic() - began
    rungs = [fall.rung for fall in falls_in(terminal(place / str(seed) / "job"))]
    rollbacks, resumes = measured_rollbacks(place / str(seed), recipe), checked_resumes(place / str(seed))
    if verdict.is_failure and reduces:
        recipe = reduced(recipe, lambda plainer: attempt(plainer, kind).kind == kind)
    repeated = f" ({'; '.join(map(str, rollbacks))})" if rollbacks else ""
    falls = "".join(f", {rung}" for rung in rungs)
    cut = cut_in(place / str(seed) / "job", recipe) or "no write: the saves have had fewer"
    lines = [
        f"{seed}: {kind} in {seconds:.0f} s{falls}{repeated}",
        f"cut at {cut}" if recipe["cut_save"] != "no" else "",
        detail,
        described(recipe) if verdict.is_failure else "",
    ]
    click.echo("\n    ".join(filter(None, lines)))
    return verdict, rollbacks, resumes, rungs


main(prog_name="scripts/test-recipes.sh")
