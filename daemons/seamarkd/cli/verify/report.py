"""Pure functions that compare the runs of ``seamark verify`` and format the verdict."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

from seamark._base.shortening import listed, shortened
from seamark._protocol.messages import DIFFERS, INCOMPLETE
from seamark._verifying.comparison import Pair, Tolerance, differences, lengths, pairs, resumed_at, typical_step
from seamark._verifying.records import Kill, Trace, ValueDigest
from seamarkd.common.counts import counted

ROUNDING = 1e-5
NAMES_SHOWN = 3
COUNTED_AS = {"tracked object": "tracked value", "other model": "parameter", "file": "saved value"}


class Verdict(NamedTuple):
    """The result of a verification, with the lines to print.

    Attributes:
        kills: how many kills to show, up to the one after which the runs diverged. None shows all.
        may_be_chance: whether nondeterminism alone could explain this result.
    """

    lines: list[str]
    is_equal: bool = False
    kills: int | None = None
    may_be_chance: bool = False


def judge(reference: Trace, run: Trace, planned: Sequence[Kill], failure: list[str], tolerance: Tolerance) -> Verdict:
    """Compares ``run``, which had kills, with the undisturbed ``reference``. ``failure`` is the run's error, if any."""
    if tolerance.of_tensors >= (move := typical_step(reference)):
        lines = [
            "NOT SHOWN: two runs without kills differ so much that a lost step would not show: the tolerance for the "
            f"parameters would be {tolerance.of_tensors:.1g}, and one step moves them by {move:.1g}.",
            "Seed torch, numpy and random. On a GPU, also call torch.use_deterministic_algorithms(True).",
        ]
        return Verdict(lines, kills=0)
    done, differing = len(run.kills), differences(reference, run, tolerance)
    difference = next(iter(differing), None)
    is_again = run.stop is not None and run.stop.why == "again"
    if difference and difference.step and not (is_again and difference.step.kills == done):
        return Verdict(_differences(differing, reference), kills=difference.step.kills, may_be_chance=True)
    if is_again:
        lines = [
            "NO RESUME: after the kill, training started over from the initial parameters.",
            f"The script loads no checkpoint, or has saved none in its first {planned[done - 1].step} steps. If it "
            "saves less often, raise --steps to twice the steps between two saves.",
        ]
        return Verdict(lines, may_be_chance=difference is not None)
    if failure:
        return Verdict([f"FAILED {'after the' if done else 'before any'} kill:", *failure])
    expected, found = lengths(reference), lengths(run)
    for rank, length in expected.items():
        if found.get(rank) != length:
            text = f"DIFFERENT: rank {rank} ends after {found.get(rank, 0)} steps with kills, and {length} without."
            return Verdict([text, "Does the script restore its step counter?"], may_be_chance=True)
    if difference:
        return Verdict(_differences(differing, reference), may_be_chance=True)
    if done < len(planned) or any(steps[-1].kills < done for steps in run.ranks.values() if steps):
        return Verdict(["NOT SHOWN: a kill did not happen, or no step followed it. Let all ranks train longer."])
    return Verdict(_equal(reference, run, tolerance), is_equal=True)


def kill_lines(run: Trace, verdict: Verdict) -> list[str]:
    """Returns one output line per kill, up to the kill after which the runs diverged."""
    lines = []
    for number, kill in enumerate(run.kills[: verdict.kills], 1):
        step = resumed_at(run, number)
        repeated = max(0, kill.step - (step or 0))
        then = (
            f"resumed at step {step}, {counted(repeated, 'step')} repeated" if step is not None else "no further step"
        )
        lines.append(f"{_killed(kill, run)}: {then}")
    return lines


def _killed(kill: Kill, run: Trace) -> str:
    who = "all ranks" if len(kill.ranks) == run.world_size > 1 else f"rank {kill.ranks[0]}"
    return f"{who} killed in step {kill.step}"


def with_checks(verdict: Verdict, run: Trace, failure: list[str]) -> Verdict:
    """Adds the verdicts on the resumes of ``run`` to the result of a script that is not deterministic.

    They compare each resume with the same run's first pass, which noise does not prevent.
    """
    lines = ["Each resume, compared with the first pass over its steps:"]
    for number, kill in enumerate(run.kills, 1):
        found = run.verdicts.get(number)
        lines.append(f"  {_killed(kill, run)}: {found.text if found else 'not checked'}")
    if failure:
        return Verdict([*lines, "FAILED in the run that checks each resume:", *failure], kills=0)
    outcomes = [found.outcome for found in run.verdicts.values()]
    if count := outcomes.count(DIFFERS):
        return Verdict([*lines, f"DIFFERENT after {count} of {counted(len(run.kills), 'kill')}."], kills=0)
    if INCOMPLETE in outcomes and verdict.is_equal:
        return Verdict([*lines, "NOT SHOWN: noise may hide the effect of what is not restored."], kills=0)
    return verdict._replace(lines=[*lines, *verdict.lines], kills=0)


def _differences(differing: Sequence[Pair], reference: Trace) -> list[str]:
    """Returns output lines that say whether the weights match, what else differs, and the likely cause."""
    weights = [pair for pair in differing if (value := pair.expected or pair.found) and value.kind == "parameter"]
    others = [pair.name for pair in differing if pair not in weights]
    if step := weights[0].step if weights else None:
        lines = [f"DIFFERENT: the weights differ from step {step.number} on."]
        lines += [f"These differ too: {listed(others, NAMES_SHOWN)}."] if others else []
    else:
        lines = [f"DIFFERENT: the weights stay equal, but not these: {listed(others, NAMES_SHOWN)}."]
    return [*lines, _first(differing[0]), _likely_cause(differing[0], reference)]


def _first(pair: Pair) -> str:
    found, expected = _text(pair.found), _text(pair.expected)
    how = f"is {found} with kills, and {expected} without"
    if found == expected:
        how = f"differs by {pair.distance:.1g} of its size"
    where = f" (rank {pair.rank}, step {pair.step.number})" if pair.step else ""
    return f"First to differ: {pair.name} {how}{where}."


def _likely_cause(pair: Pair, reference: Trace) -> str:
    value = pair.expected or pair.found
    if pair.step is None:
        return "Does a variable that a restart resets, such as the best loss, decide what is saved?"
    if not pair.step.kills:
        return "That was before the first kill, so the script is not always deterministic."
    if pair.is_restored:
        return "Training resumed with this value: it is not saved and restored, or a failure skips its update."
    if value and value.is_tensor and pair.distance < ROUNDING:
        return (
            "Such a small difference often comes from the reduction order. Does DDP have find_unused_parameters=True?"
        )
    if value and value.kind in ("buffer", "other model"):
        return "It changes in training: is it saved and restored?"
    twins = (step for step in reference.ranks.get(pair.rank, ()) if pair.step and step.number == pair.step.number)
    if value and value.kind == "parameter" and pair.step.gradients in {twin.gradients or None for twin in twins}:
        return f"The gradients were equal, so {pair.step.optimizer} has a state that is not saved and restored."
    if value and value.kind == "tracked object":
        return "It was restored. Is it computed from a variable that a restart resets, or from the time?"
    return "Parameters and optimizers were restored. Are the data, the RNG state and the LR schedulers?"


def _equal(reference: Trace, run: Trace, tolerance: Tolerance) -> list[str]:
    unchecked = tolerance.unchecked
    kinds = {pair.name: pair.expected.kind for pair in pairs(reference, run) if pair.expected}
    counts = Counter(COUNTED_AS.get(kind, kind) for name, kind in kinds.items() if name not in unchecked)
    how = "bit by bit"
    if tolerance.gaps or tolerance.of_tensors:
        how = f"within the tolerance of a script that is not deterministic (parameters: {tolerance.of_tensors:.1g})"
    which = "the first" if run.stop and run.stop.why == "limit" else "all"
    lines = [
        f"EQUAL {how}, in {which} {max(lengths(run).values())} steps.",
        f"Compared: {', '.join(counted(count, kind) for kind, count in counts.items())}.",
    ]
    if unchecked:
        lines.append(f"Not compared, because they also differ without kills: {listed(unchecked, NAMES_SHOWN)}.")
    if reference.stop and run.stop and (single := sorted(reference.stop.files.keys() ^ run.stop.files.keys())):
        lines.append(f"Not compared, because only one run has written them: {listed(single, NAMES_SHOWN)}.")
    return lines


def _text(value: ValueDigest | None) -> str:
    return "missing" if value is None else "a tensor" if value.exact.startswith("#") else shortened(value.exact, 100)
