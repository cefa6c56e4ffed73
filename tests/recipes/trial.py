"""Runs a recipe with and without Seamark, names what differs, and reduces a failing recipe."""

from __future__ import annotations

import itertools
import json
import random
import re
import shutil
import textwrap
from collections import Counter
from collections.abc import Callable, Collection, Iterator
from pathlib import Path
from typing import NamedTuple

from recipes import full_host, machines, probe
from recipes.choices import PLAIN, Recipe, is_full_host, is_valid, writers_in
from recipes.in_use import is_in_use
from recipes.inputs import write_inputs
from recipes.jobs_in_use import JobsInUse
from recipes.ownership import Ownership, is_about_ownership
from recipes.rollbacks import Rollback, rollbacks
from recipes.runners import PREEMPTED, VANISHED, Runners, ranks_of
from recipes.script import launcher_of, script_of, statements, with_calls
from recipes.trees import comparable, is_named, tree_of, unnamed
from recipes.wide_data import other_batches

APPENDED = ("csv", "jsonl", "tensorboard")
OF_WRITERS = re.compile(r"\b(kept|reopened|rewritten|mapped|rows|history|rotating|boards|samples|saved)-(\d\b|\*)")
"""The paths in templates/writers.py.jinja. A note about one of them may be a true warning."""
PROGRESS = re.compile(
    r"auto-resume is attached|the training continues from step \d+, which is saved in \S+( to start again, .*)?$"
    r"|step \d+: (restored|the state is saved)|shares GPU|the run keeps its output|the script is started again"
    r"|step \d+ is not saved: its write has not ended"
)
"""The notes that only say what Seamark does. A script is started again after a failure in the set-up, and a write
is late on a busy machine that saves each second."""
SEMAPHORES_OF_KILLED = "resource_tracker: There appear to be"
"""Python's own warning when it removes the semaphores of a killed process whose workers came from a fork server."""


class Limit(NamedTuple):
    """A limit that the manual documents. The result may differ only if the terminal has the warning."""

    applies: Callable[[Recipe], bool]
    warning: str


def _slices_kept(recipe: Recipe) -> bool:
    return recipe["iterator"] == "kept" and recipe["loop"] == "for" and recipe["prefetch"].startswith("class")


LIMITS = {
    "the start of an epoch runs again with later weights": Limit(
        lambda recipe: recipe["evaluation"] == "start", "later weights"
    ),
    "a script resumes from its own checkpoint, because its machine was lost before Seamark's first": Limit(
        lambda recipe: recipe["checkpoints"] == "resumed" and machines.vanishes(recipe) and is_in_use(recipe),
        "resuming from the trainer's checkpoint",
    ),
    "a generator that is kept for all epochs gives its items to a prefetcher, which doesn't count them": Limit(
        lambda recipe: recipe["prefetch"] != "no" and (recipe["source"].endswith("generator") or _slices_kept(recipe)),
        "a snapshot does not have the position of",
    ),
}


class Verdict(NamedTuple):
    kind: str = "same"
    detail: str = ""

    @property
    def is_failure(self) -> bool:
        return self.kind not in ("same", "named", "documented limit")


class Outcome(NamedTuple):
    """The end of a trial's jobs: the last exit code, the files of others, and the verdict if any has come to harm."""

    code: int
    of_others: Collection[str] = ()
    harm: Verdict | None = None


def try_recipe(runners: Runners, home: Path, recipe: Recipe, seed: int) -> Verdict:
    """The seed chooses the lines of the failures. The runs' files are in ``home/plain`` and ``home/job``."""
    script, plain, job = script_of(recipe), home / "plain", home / "job"
    visited = with_calls(script, {line: f"probe.visit({line})" for line in statements(script)})
    shutil.rmtree(job, ignore_errors=True)
    _prepare(plain, recipe, visited)
    if is_full_host(recipe):
        (plain / "records/measures-state").touch()
    if runners.run_plainly(plain, recipe):
        return Verdict("the reference fails", _last_error(plain))
    _prepare(job, recipe, with_calls(script, failures := _planned_failures(script, plain, recipe, seed)))
    if recipe["rollback"] == "long":
        share = random.Random(f"{seed} slow").uniform(0, 0.15)
        (job / "records/slow-from").write_text(str(int(share * len(_records(plain, "updates-0")))))
    if is_full_host(recipe):
        state = full_host.state_of_host(recipe, _records(plain, "state-bytes-0"))
        steps = max(map(int, _records(plain, "steps-0")))
        full_host.prepare(job / "records", recipe, state, steps)
    if machines.vanishes(recipe) or is_full_host(recipe):
        (job / "records/pace").write_text(str(machines.TRAINING_SECONDS / len(_records(plain, "updates-0"))))
    code, of_others, harm = _run_in_use(runners, job, recipe, seed) if is_in_use(recipe) else _run(runners, job, recipe)
    if harm:
        return harm
    # What a run has learned about its memory can be lost with a machine.
    if (kills := len(_records(job, "oom-kills"))) > 1 + _failure_kinds(recipe).count("vanish"):
        return Verdict("killed for memory", f"{kills} times")
    if recipe["split"] == "unseeded":
        _prepare(plain, recipe, visited)
        for rank in range(ranks_of(recipe)):
            (plain / f"records/given-seed-{rank}").write_text(_records(job, f"seeds-{rank}")[-1])
        assert runners.run_plainly(plain, recipe) == 0
    elif not code:
        # With another split, the script may take other branches.
        assert len(_records(job, "failures-*")) == len(failures), "a planned failure has not happened"
    failure = Verdict("the job fails", f"exit code {code}: {_last_error(job)}")
    verdicts = [failure] if code else [*_differences(plain, job, recipe, of_others), Verdict()]
    verdict = max(verdicts, key=lambda each: each.is_failure)
    # Of a failed job, only the reason for its end counts.
    said = re.findall("the run has not finished.*", (job / "terminal").read_text()) if code else _warnings(job)
    for name, limit in LIMITS.items():
        if verdict.is_failure and limit.applies(recipe) and any(limit.warning in note for note in said):
            return Verdict("documented limit", f"{name} ({verdict.kind})")
    return verdict


def measured_rollbacks(home: Path, recipe: Recipe) -> list[Rollback]:
    """What the restarts of a finished trial have repeated on rank 0."""
    texts = statements(script_of(recipe))
    visits = [(texts[line], updates) for line, updates in _visits(home / "plain", 0)]
    updates = [tuple(record.split()) for record in _records(home / "job", "updates-0")]
    return rollbacks(updates, visits, optimizers=1 if recipe["optimizers"] == "one" else 2)


def checked_resumes(home: Path) -> list[str]:
    """Whether each resume of a finished trial was found identical or why it was not checked."""
    terminal = home / "job/terminal"
    pattern = r"checked \d+ repeated steps?.*: (identical)|(not checked, because [\w ]+)"
    return [*map("".join, re.findall(pattern, terminal.read_text()))] if terminal.exists() else []


def reduced(recipe: Recipe, fails: Callable[[Recipe], bool]) -> Recipe:
    """The recipe with the plainest value for each choice that the failure does not need."""
    for count in (8, 3, 1):
        names = [name for name in reversed(recipe) if recipe[name] != PLAIN[name]]
        for batch in itertools.batched(names, count):
            plainer = recipe | {name: PLAIN[name] for name in batch}
            if is_valid(plainer) and fails(plainer):
                recipe = plainer
    return recipe


def _prepare(home: Path, recipe: Recipe, script: str) -> None:
    shutil.rmtree(home, ignore_errors=True)
    for name in ("inputs", "records", "site-packages"):
        (home / name).mkdir(parents=True)
    if recipe["machines"] != "same":
        (home / "inputs/notes.txt").write_text("Each machine has this file, and no run writes it.\n")
    write_inputs(home / "inputs", recipe)
    shutil.copytree(home / "inputs", home / "work")
    shutil.copy(probe.__file__, home / "site-packages")
    if recipe["place"] == "package":
        (home / "site-packages/trainer.py").write_text(script)
        script = launcher_of(recipe)
    (home / "train.py").write_text(script)


def _run(runners: Runners, job: Path, recipe: Recipe) -> Outcome:
    def run_next(checkpoint_dir: str) -> int:
        with machines.unused_host(job, recipe) as host:
            return runners.run_job(job, recipe, checkpoint_dir, [host])

    return Outcome(_run_jobs(run_next, recipe))


def _run_in_use(runners: Runners, job: Path, recipe: Recipe, seed: int) -> Outcome:
    with JobsInUse(runners, job, recipe, seed) as jobs:
        try:
            code = _run_jobs(jobs.run_next, recipe)
        except AssertionError:
            # git refuses to pull over the files that a job has overwritten or brought along.
            if not (harm := _harm(jobs)):
                raise
            return Outcome(1, jobs.of_others, harm)
        if not (harm := _harm(jobs)):
            jobs.gather()
        return Outcome(code, jobs.of_others, harm)


def _harm(jobs: JobsInUse) -> Verdict | None:
    for kind, names in (("overwritten file", jobs.overwritten), ("uploaded file", jobs.uploaded)):
        if names:
            return Verdict(kind, textwrap.shorten(", ".join(sorted(names)), 200))
    return None


def _run_jobs(run_next: Callable[[str], int], recipe: Recipe) -> int:
    """Repeats the command after each preemption and each lost machine, and returns the last exit code."""
    kinds = _failure_kinds(recipe)
    with machines.checkpoint_dir(recipe) as checkpoint_dir:
        for _ in range(1 + kinds.count("sigterm") + kinds.count("vanish")):
            if (code := run_next(checkpoint_dir)) not in (PREEMPTED, VANISHED):
                break
    return code


def _failure_kinds(recipe: Recipe) -> list[str]:
    kinds = [kind for kind in (recipe["failure"], recipe["second_failure"]) if kind != "no"]
    return ["vanish" if kind == "kill" and machines.vanishes(recipe) else kind for kind in kinds]


def _planned_failures(script: str, plain: Path, recipe: Recipe, seed: int) -> dict[int, str]:
    """By line, the call that fails. Each line draws a lot by its text, so a plainer script mostly keeps the place."""
    calls, texts, earliest = {}, statements(script.replace("self.", "")), 0
    for number, kind in enumerate(_failure_kinds(recipe)):
        chance = random.Random(f"{seed} {number}")
        share, rank = chance.random(), chance.randrange(2) % ranks_of(recipe)
        lines = _visits(plain, rank)
        last = lines[-1][1]
        # As docs/train/same-run.md says, a job that is stopped before its first step leaves no run.
        needs_run = recipe["output"] != "no" or recipe["handler"] != "no" or recipe["log"] in APPENDED
        needs_run |= bool(writers_in(recipe))
        first = min(5, last) if kind == "sigterm" and (needs_run or recipe["trainer"] != "no") else 0
        if is_in_use(recipe) and kind in ("sigterm", "vanish"):
            # The job has to pause for the others, and to take a checkpoint after that.
            first = min(max(5, last // 2 if kind == "vanish" else 0), last)
        if recipe["rollback"] == "long" and number == 0:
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
        calls[line] = f'probe.fail({number}, "{kind}", rank={rank}, visit={1 + visit})'
        if recipe["rollback"] == "long" or stay:
            # An earlier failure would add snapshots. Visits count across restarts, so this one often hits the replay.
            earliest = [updates for each, updates in lines if each == line][visit]
            if stay:
                earliest = min(earliest + stay, last)
    return calls


def _differences(plain: Path, job: Path, recipe: Recipe, of_others: Collection[str]) -> Iterator[Verdict]:
    for rank in range(ranks_of(recipe)):
        wanted, found = (_records(home, f"batches-{rank}") for home in (plain, job))
        # An unseeded job that starts over with another seed has had another split before.
        had_other_split = recipe["split"] == "unseeded" and len(set(_records(job, f"seeds-{rank}"))) > 1
        if text := other_batches(wanted, found, allows_further=had_other_split):
            yield Verdict("other batches", f"rank {rank}: {text}")
    wanted, found = _results(plain), _results(job)
    if names := [name for name in wanted | found if wanted.get(name) != found.get(name)]:
        yield Verdict("other result", f"{names[0]} and {len(names) - 1} more")
    reference = tree_of(plain)
    notes = _warnings(job) - _warnings(plain)
    if _records(job, "oom-kills") or _records(job, "killed-writes-*") or {"kill", "vanish"} & {*_failure_kinds(recipe)}:
        notes = {note for note in notes if not note.startswith(SEMAPHORES_OF_KILLED)}
    of_host = {note for note in notes if full_host.is_justified(note, recipe)}
    notes -= of_host
    may_keep_versions = machines.vanishes(recipe) and recipe["next_job"] != "usual"
    ownership = Ownership(reference, of_others, may_keep_versions=may_keep_versions)
    wanted = ownership.tree_of_run(reference, ())
    found = ownership.tree_of_run(tree_of(job), notes)
    of_ownership = set(filter(is_about_ownership, notes))
    warnings = notes - of_ownership
    # Only a writer that can't be continued, or the loss of a machine, excuses a file.
    excuses = warnings if recipe["machines"] != "same" else set(filter(OF_WRITERS.search, warnings))
    if names := unnamed(wanted, found, excuses):
        yield Verdict("other files", f"{names[0]} and {len(names) - 1} more")
    elif names := unnamed(wanted, found, ()):
        yield Verdict("named", ", ".join(names))
    for warning in sorted(warnings):
        if not OF_WRITERS.search(warning) and not any(is_named(name, {warning} & excuses) for name in names):
            yield Verdict("warning", warning)
    for note in sorted(of_ownership):
        if recipe["machines"] == "same" or not ownership.is_expected(note):
            yield Verdict("warning", note)
    wanted, found = (_records(home, "compilations-0") for home in (plain, job))
    if recipe["failure"] == "no" and wanted != found:
        yield Verdict("more compilations", f"{found} instead of {wanted}")
    # A job that starts from scratch after each failure has the right result too.
    failures, starts = len(_records(job, "failures-*")), len(_records(job, "seeds-0"))
    repeated = len(_records(job, "updates-0")) - len(_records(plain, "updates-0"))
    failures += len(_records(job, "oom-kills")) + len(_records(job, "killed-writes-*"))
    if starts > 1 + failures:
        yield Verdict("further restart", _last_error(job))
    keeps_each_step = recipe["snapshots"] == "frequent" and not machines.vanishes(recipe) and not is_full_host(recipe)
    if keeps_each_step and repeated > 3 * failures * (1 if recipe["optimizers"] == "one" else 2):
        yield Verdict("lost progress", f"{repeated} updates were repeated")
    # A later training may not have had a snapshot yet.
    expects_memory = is_full_host(recipe) and full_host.has_two_copies(recipe) and recipe["stages"] != "in_turn"
    if expects_memory and (sources := set(_records(job, "sources-0")) - {"memory"}):
        yield Verdict("not from memory", f"after a kill, the source of the state was {min(sources)!r}")
    if of_host:
        yield Verdict("documented limit", min(of_host))


def _records(home: Path, pattern: str) -> list[str]:
    return [line for path in sorted(home.glob(f"records/{pattern}")) for line in path.read_text().splitlines()]


def _visits(home: Path, rank: int) -> list[tuple[int, int]]:
    """Each line that the reference has run, with the number of updates before it."""
    return [tuple(map(int, record.split())) for record in _records(home, f"lines-{rank}")]


def _results(home: Path) -> dict[str, str]:
    names = sorted(path.name for path in home.glob("records/results-*"))
    found = {name + key: text for name in names for key, text in json.loads(_records(home, name)[-1]).items()}
    return comparable(found, home)


def _warnings(home: Path) -> set[str]:
    found = re.findall(r"(?:\bnote|\bwarning|\wWarning): (.*)", (home / "terminal").read_text())
    # These scripts are deterministic, so even losses that are only close are a finding.
    found += re.findall(r"(?:Not restored:|losses within) .*", (home / "terminal").read_text())
    return {text for text in found if not PROGRESS.match(text)}


def _last_error(home: Path) -> str:
    lines = (home / "terminal").read_text().splitlines()
    return next((line for line in reversed(lines) if re.search(r"\wError: (?!the planned)", line)), "".join(lines[-1:]))
