"""Tells the user what a resume does with each change to the run, and which command does something else.

All ranks call these functions together, and rank 0 speaks.
"""

from __future__ import annotations

import os
from collections.abc import Mapping

from seamark._auto.files.edits import NAMED
from seamark._auto.record import directory
from seamark._auto.record.fingerprint import LENGTH, SEED, WEIGHTS, RunFingerprint, differing, edits_between
from seamark._auto.record.parent import Parent
from seamark._auto.run.script_run import ScriptRun
from seamark._base.aborts import RunRefused
from seamark._base.environment import RESUME_STEP, SKIP_STEPS
from seamark._base.job_settings import ACCEPT_DIFFERENCE
from seamark._base.shortening import listed, run_with
from seamark._base.shown_paths import shown_path
from seamark._base.step_ranges import parse_step_ranges
from seamark._state.changes import change_of
from seamark._state.schema import Metadata
from seamark._state.step_size import StepSize
from seamark._state.tracked_state import TrackedState
from seamark._torch.group import decide, own_rank
from seamark._worker.connection.notices import some, tell_user
from seamark._worker.errors.suspects import SUSPECTS

SKIPPED = "skipped steps"
"""The name of the `Note` with the value of ``--skip-steps`` that the user has been told about."""


def resume_from_options(run: str) -> tuple[str, ...]:
    """Returns the options of ``seamark run`` that start a new run from the state in ``run``."""
    return "--resume-from", shown_path(run)


def check_own_checkpoints(run: ScriptRun, place: str, step: int, stage: int) -> None:
    """Raises RestartAbort if the user wants to go back to a checkpoint of the script, but ``place`` has a later step.

    Neither state is used or deleted on a guess. Call it when a job resumes the state of an earlier one.
    """
    finding, goes_back = decide(None, lambda _: _own_checkpoints(run, stage))
    if finding and RESUME_STEP not in os.environ:
        earlier = listed(sorted((each for each in directory.saved_steps(place) if each < step), reverse=True))
        cures = f"To go back to one of Seamark's steps ({earlier}), add --resume-step N. " * bool(earlier)
        options = ("--from-scratch",)
        cures += f"To delete Seamark's state and let the script load its own checkpoint{run_with(options)}"
        if goes_back and not ACCEPT_DIFFERENCE.read():
            raise RunRefused(
                f"{finding}, but Seamark's state of step {step} would replace what the script loads. Nothing was "
                f"changed. To resume from step {step}, add --accept-difference. {cures}",
                options,
            )
        if own_rank() == 0:
            tell_user(f"{finding}, but the run resumes from Seamark's state of step {step}. {cures}", options=options)
    if named := run.edits.visible():
        run.note(NAMED, sorted({*run.notes.get(NAMED, ()), *map(run.record.portable, named)}))


def _own_checkpoints(run: ScriptRun, stage: int) -> tuple[str, bool]:
    """Describes what the user has done with the script's checkpoints. Also returns whether that asks to go back."""
    edits = run.edits
    if loaded := sorted(map(shown_path, edits.loaded)):
        return f"the edited script loads {some(loaded, ', ')}", edits.has_loaded_older()
    deleted = [*map(shown_path, edits.deleted_checkpoints())]
    # A new machine names the files that it lacks by itself.
    if not deleted or (run.travel and run.travel.has_arrived and not edits.is_new):
        return "", False
    is_looked_for = bool(run.outputs.own_checkpoints or run.outputs.hidden.missed_checkpoints(stage))
    return f"the script's latest checkpoints are gone ({some(deleted, ', ')})", is_looked_for and edits.is_new


def name_skipped_steps(run: ScriptRun, step: int) -> None:
    """Says which updates ``--skip-steps`` leaves out in a run that is at ``step``, unless an earlier start has."""
    text = os.environ.get(SKIP_STEPS, "")
    if own_rank() == 0 and run.notes.get(SKIPPED, "") != text:
        run.note(SKIPPED, text)
        for steps in parse_step_ranges(text):
            if steps.start < step:
                tell_user(
                    f"--skip-steps: the run has already made the updates of {_steps(steps[: step - steps.start])}"
                    + (". To go back, add --resume-step N" if step > 1 else ", before Seamark knew the loop")
                )
            if later := steps[max(step - steps.start, 0) :]:
                tell_user(f"--skip-steps leaves out the updates of {_steps(later)}")


def _steps(steps: range) -> str:
    return f"step {steps[0]}" if len(steps) == 1 else f"the steps {steps[0]} to {steps[-1]}"


def apply_changes(
    parent: Parent, state: TrackedState, saved: Metadata, before: RunFingerprint | None, now: RunFingerprint
) -> None:
    """Applies the user's changes to the state that was just restored from the parent, and names them."""
    changes, failed = state.setup.apply(_setup_in(saved))
    # An object may have kept a new setting by itself, and so differ from its saved state.
    changed = state.setup.changed(_setup_in(saved))
    SUSPECTS.lost = tuple(name for name in SUSPECTS.lost if not any(each.startswith(f"{name} ") for each in changed))
    if state.variables:
        numbers = state.variables.keep_new_numbers(saved.get("variables", {}), but=state.setup.holders)
        changes += [change_of(*each) for each in (*numbers, *state.variables.kept_constants)]
    if before:
        built = differing(before.built, now.built)
        changes[:0] = edits_between(before, now)
        changes += [change_of(name, before.built[name], now.built[name]) for name in built if name.startswith(LENGTH)]
        if WEIGHTS in built or SEED in built:
            failed.append("the new seed or initialization, because the weights and the RNG state are the parent's")
    if own_rank() == 0:
        start = f"this run starts from step {parent.step} of {shown_path(parent.run)}"
        tell_user(f"{start}. Changed: {'; '.join(changes)}" if changes else start)
    if files := sorted(os.path.normpath(path) for path in (*saved.get("updated_files", ()), *saved.get("streams", ()))):
        tell_user(f"these files of the parent are not taken back to the step of its checkpoint: {some(files, ', ')}")
    if failed and own_rank() == 0:
        tell_user(f"not applied: {'; '.join(failed)}")


def name_kept_constants(state: TrackedState) -> None:
    """Names the variables that have kept the values of the edited script in place of the saved ones."""
    if own_rank() == 0 and state.variables and (kept := [change_of(*each) for each in state.variables.kept_constants]):
        tell_user(f"these variables keep the values that the edited script gives them: {some(kept, '; ')}")


def name_other_steps(
    state: TrackedState, saved: Metadata, step: int, before: RunFingerprint, now: RunFingerprint, *, is_edited: bool
) -> None:
    """Warns if a step takes another number of samples than before, or if an LR schedule may end at the wrong step.

    A smaller batch may be made up for by gradient accumulation, which only the first steps show.
    """
    if own_rank():
        return
    unfit = _unfit_schedule(state, saved, step, before, now)
    meter = state.step_meter
    former = meter.latest
    has_same_ranks = before.ranks == now.ranks
    is_compared = bool(unfit) or (is_edited and has_same_ranks)

    def compare(present: StepSize | None) -> None:
        if has_same_ranks:
            for text in about_step_size(former, present, meter.first, unfit, now.ranks):
                tell_user(text)
        elif unfit and not (former and present and _is_same_globally(former, before.ranks, present, now.ranks)):
            tell_user(unfit)

    if former and is_compared:
        meter.when_known(compare)
    else:
        compare(None)


def _is_same_globally(former: StepSize, former_ranks: int, present: StepSize, ranks: int) -> bool:
    """Whether a step on another number of ranks has as many samples, and as many steps of the LR schedule."""
    former_samples = former.comparable_to(present).samples * former_ranks
    samples = present.comparable_to(former).samples * ranks
    return former_samples == samples and former.schedule_steps == present.schedule_steps


def about_step_size(
    former: StepSize | None, present: StepSize | None, first: StepSize | None, unfit: str, ranks: int
) -> list[str]:
    """Returns the warnings for a run whose steps had the size ``former``, and have the size ``present`` now.

    ``first`` is the size of the first step after the resume, and ``unfit`` the result of `_unfit_schedule`.
    """
    if former is None or present is None:
        return [unfit] if unfit else []
    first = first and first.comparable_to(former)
    earlier = former.comparable_to(present)
    present = present.comparable_to(former)
    if earlier.samples != present.samples:
        change = change_of("the global batch size", earlier.samples * ranks, present.samples * ranks)
        warnings = [
            f"this is not the same training, because a step takes another number of samples: {change}. To avoid "
            "that, keep the product of the batch size and the gradient accumulation",
            unfit,
        ]
    elif earlier.batches == present.batches:
        warnings = [unfit]
    elif first and first.samples < present.samples:
        warnings = [
            f"the first update after the resume had only {first.samples * ranks} of {present.samples * ranks} samples, "
            "so the result differs from that of an undisturbed run. The script may count batches in a variable, which "
            "has its saved value. To avoid that, take the count from enumerate(loader)"
        ]
    elif former.schedule_steps != present.schedule_steps:
        change = change_of("its steps for each update", former.schedule_steps, present.schedule_steps)
        warnings = [f"the LR schedule no longer fits, because it counts batches: {change}. Step it with the optimizer"]
    else:
        warnings = []
    return [text for text in warnings if text]


def _unfit_schedule(
    state: TrackedState, saved: Metadata, step: int, before: RunFingerprint, now: RunFingerprint
) -> str:
    """Returns a warning if an LR schedule counts steps, and an epoch may have another number of them now."""
    lengths = [name for name in differing(before.built, now.built) if name.startswith(LENGTH)]
    evidence = [change_of(name, before.built[name], now.built[name]) for name in lengths]
    if (before.ranks == now.ranks and not evidence) or not (schedules := state.setup.step_schedules(step)):
        return ""
    earlier = _setup_in(saved)
    evidence += [
        change_of(name, earlier[name], state.setup.described[name])
        for name in state.setup.changed(earlier)
        if name.startswith(tuple(schedules))
    ]
    if not evidence:
        return ""
    ranks = f"with a world size of {now.ranks} in place of {before.ranks}, " * (before.ranks != now.ranks)
    return (
        f"the LR schedule ({', '.join(schedules)}) may no longer fit, because it counts steps, and {ranks}these "
        f"have changed: {some(evidence, '; ')}. To make it end with the training, keep the global batch size"
    )


def _setup_in(saved: Metadata) -> Mapping[str, str]:
    """Returns the settings of the setup that made a state. Its optimizers still have those of the run's first start."""
    return saved.get("setup", {}) | saved.get("first_settings", {})
