"""What ``seamark verify`` concludes from its runs, and how it says that. Pure rules."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

from seamark.shortening import listed
from seamark.verifying.comparison import Pair, Tolerance, first_difference, last_steps, pairs, resumed_at, typical_step
from seamark.verifying.records import Kill, Trace, Value

ROUNDING = 1e-5
NAMES_SHOWN = 3


class Verdict(NamedTuple):
    """The result.

    Attributes:
        kills: the number of the kill after which it went wrong, from 1; None if that is not known.
        may_be_chance: a script that is not deterministic could have this result without a mistake.
    """

    lines: list[str]
    is_equal: bool = False
    kills: int | None = None
    may_be_chance: bool = False


def judge(reference: Trace, run: Trace, planned: Sequence[Kill], failure: list[str], tolerance: Tolerance) -> Verdict:
    """Compares the run with kills with the run without. ``failure`` says why it has failed, if it has."""
    if tolerance.of_tensors >= (move := typical_step(reference)):
        return Verdict(
            [
                "NOT SHOWN: two runs without kills differ so much that a lost step would not show: the tolerance for "
                f"the parameters would be {tolerance.of_tensors:.1g}, and one step moves them by {move:.1g}.",
                "Seed torch, numpy and random. On a GPU, also call torch.use_deterministic_algorithms(True).",
            ]
        )
    done, difference = len(run.kills), first_difference(reference, run, tolerance)
    is_again = run.stop is not None and run.stop.why == "again"
    if difference and not (is_again and difference.step and difference.step.kills == done):
        kills = difference.step.kills if difference.step else None
        return Verdict(_difference(difference), kills=kills, may_be_chance=True)
    if is_again:
        lines = [
            "NO RESUME: after the kill, the training began again with the parameters of its first step.",
            f"The script loads no checkpoint, or has saved none in its first {planned[done - 1].step - 1} steps. If it "
            "saves less often, raise --steps to twice the steps between two saves.",
        ]
        return Verdict(lines, kills=done, may_be_chance=difference is not None)
    if failure:
        return Verdict(
            [f"FAILED: {'after' if done else 'before'} the kill, the job did not go on.", *failure], kills=done
        )
    expected, found = last_steps(reference), last_steps(run)
    for rank, last in expected.items():
        if found.get(rank) != last:
            text = f"DIFFERENT: rank {rank} ends after step {found.get(rank, 0)} with kills, and {last} without."
            return Verdict([text, "Does the script restore the number of its step?"], may_be_chance=True)
    if done < len(planned) or any(steps[-1].kills < done for steps in run.ranks.values()):
        return Verdict(
            ["NOT SHOWN: the training ended before each kill was followed by a step. Let it make more steps."]
        )
    return Verdict(_equal(reference, run, tolerance), is_equal=True)


def kill_lines(run: Trace, ranks: int, verdict: Verdict) -> list[str]:
    """A line for each kill, up to the one after which it went wrong."""
    lines = []
    for number, kill in enumerate(run.kills[: verdict.kills], 1):
        who = "all ranks" if len(kill.ranks) == ranks > 1 else f"rank {kill.ranks[0]}"
        step = resumed_at(run, number)
        repeated = max(0, kill.step - (step or 0))
        then = f"went on with step {step}, {_count(repeated, 'step')} repeated" if step else "no further step"
        lines.append(f"{who} killed in step {kill.step}: {then}")
    return lines


def _difference(pair: Pair) -> list[str]:
    texts = [_text(pair.found), _text(pair.expected)]
    if pair.found and pair.expected and "a tensor" in texts:
        how = f"differs by {pair.distance:.1g} of its size"
    else:
        how = "is {} with kills, and {} without".format(*texts)
    if pair.step is None:
        where, why = "", "Does a variable that a restart resets, such as the best loss, decide what is saved?"
    else:
        where = f" (rank {pair.rank}, step {pair.step.number})"
        if not pair.step.kills:
            why = "That was before the first kill, so the script is not always deterministic."
        elif pair.is_restored:
            why = "The training went on with this value: it is not saved and restored, or it changes at a restart."
        elif pair.distance < ROUNDING:
            why = "So little comes from another order of sums. Give DDP find_unused_parameters=True."
        elif (value := pair.expected or pair.found) and value.kind == "other model":
            why = "This model changes in training, but is not saved and restored."
        else:
            why = "The training went on with the right state. Are the data, random numbers and schedules restored too?"
    return [f"DIFFERENT: {pair.name} {how}{where}.", why]


def _equal(reference: Trace, run: Trace, tolerance: Tolerance) -> list[str]:
    compared = {pair.name: pair.expected.kind for pair in pairs(reference, run) if pair.expected}
    unchecked = [name for name, width in tolerance.by_name.items() if width >= 1.0]
    counts = Counter(kind for name, kind in compared.items() if name not in unchecked)
    how = "bit by bit"
    if any(width < 1.0 for width in tolerance.by_name.values()):
        how = f"within the tolerance of a script that is not deterministic (parameters: {tolerance.of_tensors:.1g})"
    steps = (
        f"{'the first' if reference.stop and reference.stop.why == 'limit' else 'all'} {max(last_steps(run).values())}"
    )
    what = ", ".join(_count(count, "value", f" in {kind}s") for kind, count in counts.items())
    lines = [f"EQUAL {how}, in {steps} steps.", f"Compared on each rank: {what}."]
    if unchecked:
        lines.append(f"Not compared, because they also differ without kills: {listed(unchecked, NAMES_SHOWN)}.")
    if reference.stop and run.stop and (single := sorted(reference.stop.files.keys() ^ run.stop.files.keys())):
        lines.append(f"Not compared, because only one run has written them: {listed(single, NAMES_SHOWN)}.")
    return lines


def _text(value: Value | None) -> str:
    return "missing" if value is None else "a tensor" if value.exact.startswith("#") else value.exact[:60]


def _count(number: int, word: str, more: str = "") -> str:
    return f"{number} {word}{'s' * (number != 1)}{more}"
