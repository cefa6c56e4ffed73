"""Runs a recipe with and without Seamark, names what differs, and reduces a failing recipe."""

from __future__ import annotations

import itertools
import json
import random
import re
import shutil
import textwrap
from collections.abc import Callable, Collection, Iterator
from pathlib import Path
from typing import NamedTuple

from recipes import full_host, machines, probe, shells, text_logs
from recipes.changes import TRUE_REASONS, ChangingUser, make_change
from recipes.choices import PLAIN, Recipe, is_full_host, is_valid
from recipes.cuts import cutting
from recipes.failures import Plan, failure_kinds, planned_failures
from recipes.falls import falls_in, has_true_cause, obstacles_of, reason_in
from recipes.in_use import is_in_use
from recipes.inputs import write_inputs
from recipes.jobs_in_use import JobsInUse
from recipes.ownership import Ownership, is_about_ownership
from recipes.records import records, terminal, visits
from recipes.rollbacks import Rollback, rollbacks
from recipes.runners import PREEMPTED, STOPPED, VANISHED, Runners, ranks_of, set_variables
from recipes.script import launcher_of, script_of, statements, with_calls
from recipes.trees import comparable, differing, tree_of
from recipes.wide_data import other_batches

OF_CHANGES = r"edited|changed"
OF_CUT_SAVES = r"the run resumes from step \d+, because a host lacks the files of step \d+"
OF_FINISHED = r"has finished training \d+ of this command, which is left out"
SECOND_RESUME = "differs slightly, so the run resumes again"
PROGRESS = re.compile(
    r"auto-resume is attached|the training continues from (an earlier job's state;|the state in \S+$)"
    r"|step \d+: (restored|the state is saved|the state from before the resume is kept)"
    r"|shares GPU|the run keeps its output|the script is started again"
    r"|step \d+ is not saved: its write has not ended|the run falls back|the script has to start again"
    rf"|step \d+ {SECOND_RESUME}"
)
"""The notes that only say what Seamark does. A script is started again after a failure in the set-up, and a write
is late on a busy machine that saves each second."""
SEMAPHORES_OF_KILLED = "resource_tracker: There appear to be"
"""Python's own warning when it removes the semaphores of a killed process whose workers came from a fork server."""


class Verdict(NamedTuple):
    """How a trial has ended.

    It passes as "same" if it equals plain Python, as "refused" if it does so after a job has rightly refused another
    experiment, and as "stopped" if a job has stopped for a true reason and kept its state. It passes as
    "repeated output" if only a shell's transcript differs, by lines that the script has really printed twice.
    """

    kind: str = "same"
    detail: str = ""

    @property
    def is_failure(self) -> bool:
        return self.kind not in ("same", "refused", "stopped", "repeated output")


class Outcome(NamedTuple):
    """The end of a trial's jobs.

    Attributes:
        code: the last exit code.
        of_others: the files that others have written.
        verdict: that of a stop, or of files that have come to harm. It makes a comparison needless.
        refusal: the output of a job that has refused the user's change.
        has_kept_change: whether the last job has run with the user's change.
    """

    code: int
    of_others: Collection[str] = ()
    verdict: Verdict | None = None
    refusal: str = ""
    has_kept_change: bool = False


def try_recipe(runners: Runners, home: Path, recipe: Recipe, seed: int, plan: Plan | None = None) -> Verdict:
    """Without a plan, the seed chooses the lines of the failures. The files are in ``home/plain`` and ``home/job``."""
    plain, job = home / "plain", home / "job"
    script = plan.script if plan else script_of(recipe)
    visited = with_calls(script, {line: f"probe.visit({line})" for line in statements(script)})
    shutil.rmtree(job, ignore_errors=True)
    _prepare(plain, recipe, visited)
    if is_full_host(recipe):
        (plain / "records/measures-state").touch()
    if runners.run_plainly(plain, recipe):
        return Verdict("the reference fails", _last_error(plain))
    failures = plan.failures if plan else planned_failures(script, plain, recipe, seed)
    _prepare(job, recipe, with_calls(script, failures))
    _set_conditions(job, plain, recipe, seed)
    outcome = _run_in_use(runners, job, recipe, seed) if is_in_use(recipe) else _run(runners, job, recipe)
    if outcome.verdict:
        return outcome.verdict
    # What a run has learned about its memory can be lost with a machine.
    if (kills := len(records(job, "oom-kills"))) > 1 + failure_kinds(recipe).count("vanish"):
        return Verdict("killed for memory", f"{kills} times")
    if outcome.code:
        return Verdict("the job fails", f"exit code {outcome.code}: {_last_error(job)}")
    if recipe["split"] == "unseeded" or outcome.has_kept_change:
        # The script may take other branches now, and so miss a planned failure.
        _prepare(plain, recipe, visited)
        for rank in range(ranks_of(recipe)):
            (plain / f"records/given-seed-{rank}").write_text(records(job, f"seeds-{rank}")[-1])
        if outcome.has_kept_change:
            make_change(plain, recipe)
        assert runners.run_plainly(plain, recipe) == 0
    else:
        assert len(records(job, "failures-*")) == len(failures), "a planned failure has not happened"
    findings = itertools.chain(
        _other_results(plain, job, recipe),
        _other_files(plain, job, recipe, outcome.of_others),
        _needless_costs(plain, job, recipe, outcome),
        _needless_warnings(plain, job, recipe, outcome),
    )
    passed = verdict_of_refusal(outcome.refusal, recipe) if outcome.refusal else Verdict()
    # A log that has only repeated lines must not hide another finding.
    return min(findings, key=lambda each: each.kind == "repeated output", default=passed)


def _set_conditions(job: Path, plain: Path, recipe: Recipe, seed: int) -> None:
    """Tells ``probe`` how slow the job's snapshots, disk and steps are, from what the reference has recorded."""
    updates = len(records(plain, "updates-0"))
    if recipe["rollback"] == "long":
        share = random.Random(f"{seed} slow").uniform(0, 0.15)
        (job / "records/slow-from").write_text(str(int(share * updates)))
    if is_full_host(recipe):
        state = full_host.state_of_host(recipe, records(plain, "state-bytes-0"))
        steps = max(map(int, records(plain, "steps-0")))
        full_host.prepare(job / "records", recipe, state, steps)
    if machines.vanishes(recipe) or is_full_host(recipe):
        (job / "records/pace").write_text(str(machines.TRAINING_SECONDS / updates))


def measured_rollbacks(home: Path, recipe: Recipe) -> list[Rollback]:
    """What the restarts of a finished trial have repeated on rank 0."""
    texts = statements(script_of(recipe))
    visited = [(texts[line], updates) for line, updates in visits(home / "plain", 0)]
    updates = [tuple(record.split()) for record in records(home / "job", "updates-0")]
    return rollbacks(updates, visited, optimizers=1 if recipe["optimizers"] == "one" else 2)


def checked_resumes(home: Path) -> list[str]:
    """Whether each resume of a finished trial was found identical or why it was not checked."""
    pattern = r"checked \d+ repeated steps?.*: (identical)|(not checked, because [\w ]+)"
    return [*map("".join, re.findall(pattern, terminal(home / "job")))]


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
    if recipe["shell"] != "no":
        (home / "run.sh").write_text(shells.shell_script_of(recipe))


def _run(runners: Runners, job: Path, recipe: Recipe) -> Outcome:
    def run_job(checkpoint_dir: str) -> int:
        if recipe["foreign_line"] != "no":
            text_logs.add_foreign_line(job)
        with machines.unused_host(job, recipe) as host:
            return runners.run_job(job, recipe, checkpoint_dir, [host])

    user = ChangingUser(run_job, job, recipe)
    outcome = _run_jobs(user.run_next, job, recipe)
    return outcome._replace(refusal=user.refusal, has_kept_change=user.has_kept_change)


def _run_in_use(runners: Runners, job: Path, recipe: Recipe, seed: int) -> Outcome:
    with JobsInUse(runners, job, recipe, seed) as jobs:
        try:
            outcome = _run_jobs(jobs.run_next, job, recipe)
        except AssertionError:
            # git refuses to pull over the files that a job has overwritten or brought along.
            if not (harm := _harm(jobs)):
                raise
            return Outcome(1, jobs.of_others, harm)
        if not (harm := _harm(jobs)):
            jobs.gather()
        return Outcome(outcome.code, jobs.of_others, harm or outcome.verdict)


def _harm(jobs: JobsInUse) -> Verdict | None:
    for kind, names in (("overwritten file", jobs.overwritten), ("uploaded file", jobs.uploaded)):
        if names:
            return Verdict(kind, textwrap.shorten(", ".join(sorted(names)), 200))
    return None


def _run_jobs(run_next: Callable[[str], int], job: Path, recipe: Recipe) -> Outcome:
    """Repeats the command after each preemption and each lost machine."""
    kinds = failure_kinds(recipe)
    with machines.checkpoint_dir(recipe) as checkpoint_dir, cutting(job, recipe, checkpoint_dir):
        for _ in range(1 + kinds.count("sigterm") + kinds.count("vanish")):
            if (code := run_next(checkpoint_dir)) not in (PREEMPTED, VANISHED):
                break
        if code == STOPPED:
            return Outcome(code, verdict=_verdict_of_stop(lambda: run_next(checkpoint_dir), job, recipe))
    return Outcome(code)


def _verdict_of_stop(run_next: Callable[[], int], job: Path, recipe: Recipe) -> Verdict:
    """Checks the reason, and that a job which accepts the difference does not begin at step 0."""
    reason = reason_in(terminal(job))
    if not any(re.search(pattern, reason) for pattern in obstacles_of(recipe)):
        return Verdict("needless stop", reason)
    before = len(records(job, "updates-0"))
    set_variables(job, {"SEAMARK_ACCEPT_DIFFERENCE": "1"})
    code = run_next()
    checksums = [record.split()[1] for record in records(job, "updates-0")]
    if code not in (0, PREEMPTED, VANISHED) or checksums[before : before + 1] == checksums[:1]:
        return Verdict("stopped without its state", reason)
    return Verdict("stopped", reason)


def verdict_of_refusal(output: str, recipe: Recipe) -> Verdict:
    reason = reason_in(output)
    if recipe["change"] not in TRUE_REASONS:
        return Verdict("needless stop", reason)
    return Verdict("refused" if re.search(TRUE_REASONS[recipe["change"]], reason) else "untrue reason", reason)


def _other_results(plain: Path, job: Path, recipe: Recipe) -> Iterator[Verdict]:
    # The steps of a resume that has fallen or was refused are withdrawn.
    has_withdrawn = bool(falls_in(terminal(job))) or recipe["change"] in TRUE_REASONS
    for rank in range(ranks_of(recipe)):
        wanted, found = (records(home, f"batches-{rank}") for home in (plain, job))
        # An unseeded job that starts over with another seed has had another split before.
        had_other_split = recipe["split"] == "unseeded" and len(set(records(job, f"seeds-{rank}"))) > 1
        if text := other_batches(wanted, found, allows_further=had_other_split or has_withdrawn):
            yield Verdict("other batches", f"rank {rank}: {text}")
    if names := differing(_results(plain), _results(job)):
        yield Verdict("other result", f"{names[0]} and {len(names) - 1} more")


def _ownership(plain: Path, recipe: Recipe, of_others: Collection[str]) -> Ownership:
    may_keep_versions = machines.vanishes(recipe) and recipe["next_job"] != "usual"
    return Ownership(tree_of(plain), of_others, may_keep_versions=may_keep_versions)


def _other_files(plain: Path, job: Path, recipe: Recipe, of_others: Collection[str]) -> Iterator[Verdict]:
    ownership = _ownership(plain, recipe, of_others)
    wanted = ownership.tree_of_run(tree_of(plain), ())
    found = ownership.tree_of_run(tree_of(job), _warnings(job))
    names = differing(wanted, found)
    if names == [shells.LOG] and shells.has_only_repeated_lines(plain, job):
        yield Verdict("repeated output", f"{shells.LOG} has the lines of repeated steps again")
    elif names:
        yield Verdict("other files", f"{names[0]} and {len(names) - 1} more")
    added = len(records(job, "foreign-lines"))
    if (kept := text_logs.count_foreign_lines(job)) != added:
        yield Verdict("other files", f"the log has {kept} of the user's {added} lines")


def _needless_costs(plain: Path, job: Path, recipe: Recipe, outcome: Outcome) -> Iterator[Verdict]:
    """A job that starts from step 0 after each failure has the right result too, so its way there is judged."""
    wanted, found = (records(home, "compilations-0") for home in (plain, job))
    if recipe["failure"] == "no" and wanted != found:
        yield Verdict("more compilations", f"{found} instead of {wanted}")
    falls = falls_in(terminal(job))
    yield from (Verdict("needless fall", fall.message) for fall in falls if not has_true_cause(fall, recipe))
    if recipe["shell"] == "in_a_row" and shells.has_trained_again(plain, job):
        yield Verdict("lost progress", "a finished training was trained again")
    failures = sum(len(records(job, name)) for name in ("failures-*", "oom-kills", "killed-writes-*"))
    # These scripts have no noise, so a second resume has to end in a fall or a refusal.
    lost = len(falls) + bool(outcome.refusal)
    second_resumes = min(terminal(job).count(SECOND_RESUME), lost)
    # Each job may start the finished programs of a shell again.
    jobs = 1 + sum(kind in ("sigterm", "vanish") for kind in failure_kinds(recipe))
    finished = jobs * (len(records(plain, "seeds-0")) - 1)
    if len(records(job, "seeds-0")) > 1 + finished + failures + lost + second_resumes:
        yield Verdict("further restart", _last_error(job))
    if obstacles_of(recipe) or outcome.refusal:
        return
    repeated = len(records(job, "updates-0")) - len(records(plain, "updates-0"))
    keeps_each_step = recipe["snapshots"] == "frequent" and not machines.vanishes(recipe) and not is_full_host(recipe)
    if keeps_each_step and repeated > 3 * failures * (1 if recipe["optimizers"] == "one" else 2):
        yield Verdict("lost progress", f"{repeated} updates were repeated")
    # A later training may not have had a snapshot yet.
    expects_memory = is_full_host(recipe) and full_host.has_two_copies(recipe) and recipe["stages"] != "in_turn"
    if expects_memory and (sources := set(records(job, "sources-0")) - {"memory"}):
        yield Verdict("not from memory", f"after a kill, the source of the state was {min(sources)!r}")


def _needless_warnings(plain: Path, job: Path, recipe: Recipe, outcome: Outcome) -> Iterator[Verdict]:
    """The warnings that are about nothing that the seed has done."""
    ownership = _ownership(plain, recipe, outcome.of_others)
    topics = obstacles_of(recipe)
    if recipe["change"] != "no":
        topics.append(OF_CHANGES)
    if recipe["cut_save"] != "no":
        topics.append(OF_CUT_SAVES)
    if recipe["shell"] == "in_a_row" and {"sigterm", "vanish"} & {*failure_kinds(recipe)}:
        topics.append(OF_FINISHED)
    if records(job, "oom-kills") or records(job, "killed-writes-*") or {"kill", "vanish"} & {*failure_kinds(recipe)}:
        topics.append(SEMAPHORES_OF_KILLED)
    for note in sorted(_warnings(job) - _warnings(plain)):
        if is_about_ownership(note):
            is_expected = recipe["machines"] != "same" and ownership.is_expected(note)
        else:
            is_expected = full_host.is_justified(note, recipe) or any(re.search(topic, note) for topic in topics)
        if not is_expected and note not in outcome.refusal:
            yield Verdict("warning", note)


def _results(home: Path) -> dict[str, str]:
    names = sorted(path.name for path in home.glob("records/results-*"))
    found = {name + key: text for name in names for key, text in json.loads(records(home, name)[-1]).items()}
    return comparable(found, home)


def _warnings(home: Path) -> set[str]:
    found = re.findall(r"(?:\bnote|\bwarning|\wWarning): (.*)", terminal(home))
    # These scripts are deterministic, so even losses that are only close are a finding.
    found += re.findall(r"(?:Not restored:|losses within) .*", terminal(home))
    return {text for text in found if not PROGRESS.match(text)}


def _last_error(home: Path) -> str:
    lines = terminal(home).splitlines()
    return next((line for line in reversed(lines) if re.search(r"\wError: (?!the planned)", line)), "".join(lines[-1:]))
