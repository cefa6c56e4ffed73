"""Pure rules that decide whether a host or the script is to blame for faults that look like hardware errors.

Such a fault is a *sign* (``common/hardware_signs.py``), and ``decide`` gives a verdict on each new one. Signs alone
don't tell a bad host from a script that crashes on one rank. So the job first makes a *trial*: it moves the rank, and
other jobs may keep using the host. The fault then follows the rank, or stays with the host.

| after a sign of a job on a host | verdict |
|---|---|
| a health check fails there | quarantine, without a trial |
| the rank has left one host on trial, and can move again | trial of this host too, because both may be bad |
| the rank has left hosts on trial | the script's; clear these hosts |
| the job could not leave a host on trial, and its other hosts now have as many signs | the same |
| the sign has followed this rank before | the script's |
| the host is on trial | quarantine; the trial continues |
| the host has three signs, and stands out from the job's other hosts | trial |
| ... and other jobs had three there, or no script causes the sign, or the job can't move now | quarantine, on trial |
| otherwise | watch: the host is chosen last |

A trial that has lasted for its ``period``, or ``is_confirmed`` at the end of its job, puts a host with three signs into
quarantine. A fifth of the nodes at most is on trial or in quarantine, and never the only one.
Times are Unix times.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from typing import Literal, NamedTuple

from msgspec import Struct

REPEATS = 3
"""Number of possible hardware faults on one host after which a job leaves it."""
KEPT_FOR = 7 * 86_400.0
SIGNS_KEPT = 20
"""Maximum number of possible hardware faults remembered per host."""
SHORTEST_PERIOD = 3_600.0
PERIOD_IN_SPANS = 20.0
"""Length of a trial, as a multiple of the time span of the last three faults.

If faults arrive at random, the next one takes longer than that in one case out of 400.
"""
BY_CHANCE = 0.005
"""Significance level: a host is an outlier if its fault count is less likely than this on any of the job's hosts."""
MOST_SHARE = 0.2


class Sign(Struct, frozen=True, omit_defaults=True):
    """A fault on a host that may come from its hardware.

    Attributes:
        job: the submission of the job.
        group: the number of the rank's worker group. It stays with the rank when that moves.
        is_excused: the script has been found to be its cause.
    """

    at: float
    job: str
    group: int
    text: str
    is_excused: bool = False


class Trial(Struct, frozen=True, omit_defaults=True):
    """An experiment in which a job runs without a suspect host, to see whether its faults stop.

    Attributes:
        name, job: the job's name and its submission.
        group: the worker group that was on the host.
        signs, span: how many signs the host had, and in how many seconds the last ones came.
        began: since when the job runs without the host; 0 until it does.
        evidence: its signs, in words.
    """

    name: str
    job: str
    group: int
    signs: int
    span: float
    began: float = 0.0
    evidence: str = ""


class Case(NamedTuple):
    """The input of ``decide``: what is known when a host has a possible hardware fault or fails a health check.

    Attributes:
        node: the host.
        sign: the new sign; None if a check has failed after a fault.
        signs: by host, those of all jobs with the new one, the oldest first.
        quarantined: the hosts in quarantine.
        trials: by host, those that have not ended.
        nodes: how many nodes there are.
        groups: the numbers of the job's worker groups, each of which has a host.
        can_compare: it has other hosts, or can move to one.
        can_wait: a script may cause such a sign, and the job can move now. Then quarantine waits for the trial.
        repeats: how many signs are enough.
    """

    node: str
    sign: Sign | None
    signs: Mapping[str, Sequence[Sign]]
    quarantined: Collection[str]
    trials: Mapping[str, Trial]
    nodes: int
    groups: Collection[int]
    can_compare: bool
    can_wait: bool = False
    repeats: int = REPEATS


class Verdict(NamedTuple):
    """The quarantine decision about a host.

    ``signs`` is the evidence for a new trial. ``left`` lists the hosts on trial without which the job's faults have
    continued.
    """

    kind: Literal["watch", "trial", "quarantine", "script"]
    signs: Sequence[Sign] = ()
    left: Sequence[str] = ()


WATCH = Verdict("watch")


def decide(case: Case) -> Verdict:
    """Decides whether to watch the host, put it on trial, quarantine it, or blame the script."""
    sign = case.sign
    if case.node in case.quarantined:
        return WATCH
    has_room = len({*case.quarantined, *case.trials} - {case.node}) < most_quarantined(case.nodes)
    if sign is None:
        return Verdict("quarantine") if has_room else WATCH
    left = [node for node, trial in case.trials.items() if trial.job == sign.job and _goes_on(case, sign, trial)]
    if len(left) == 1 and case.trials[left[0]].began and case.can_wait and has_room and case.node not in case.trials:
        return Verdict("trial", [sign], left)
    if left or _has_followed(case, sign):
        return Verdict("script", left=left)
    if case.node in case.trials:
        return Verdict("quarantine")
    here = _counted(case, sign)
    if len(here) < case.repeats or not has_room or not case.can_compare:
        return WATCH
    since = sign.at - min(KEPT_FOR, period(span_of(here)))
    recent = [earlier for earlier in here if earlier.at >= since]
    others = len(_hosts_with_signs(case, sign.job, since) - {case.node})
    if not stands_out(len(recent), others, len(case.groups)):
        return WATCH
    is_known = sum(earlier.job != sign.job for earlier in here) >= REPEATS
    return Verdict("trial" if case.can_wait and not is_known else "quarantine", recent)


def most_quarantined(nodes: int) -> int:
    """Returns how many nodes may be on trial or in quarantine in a cluster with ``nodes`` nodes."""
    return max(1, int(MOST_SHARE * nodes)) if nodes > 1 else 0


def span_of(signs: Sequence[Sign]) -> float:
    """Returns the seconds spanned by the last ``REPEATS`` of these signs."""
    return max(0.0, signs[-1].at - signs[-REPEATS:][0].at)


def period(span: float) -> float:
    """Returns the length of a trial in seconds, which is also the look-back window for comparing hosts before it."""
    return max(SHORTEST_PERIOD, PERIOD_IN_SPANS * span)


def stands_out(signs: int, others: int, hosts: int) -> bool:
    """Whether a host with ``signs`` faults is an outlier among a job's hosts, of which ``others`` have faults too.

    It is if no other host has any. In a large job some always do, so the test uses the probability that random faults
    hit one host this often. Each other host counts once, so that a second bad host does not mask the first.
    """
    if others >= hosts - 1:
        return others == 0
    mean = -math.log1p(-others / (hosts - 1))
    return hosts * mean**signs / math.factorial(signs) < BY_CHANCE


def is_confirmed(trial: Trial, now: float, hosts: int, *, is_success_enough: bool) -> bool:
    """Whether a trial confirms that the host was at fault, given that its job has ended on ``hosts`` hosts.

    The rank must have run elsewhere without the fault, for several times as long as the faults took. A job may well
    succeed just before its script would have crashed again, so success is enough only for a host in quarantine.
    """
    has_lasted = now - trial.began > REPEATS * trial.span > 0
    return bool(trial.began) and trial.group < hosts and (has_lasted or is_success_enough)


def _counted(case: Case, sign: Sign) -> list[Sign]:
    """Returns the signs that count against the host.

    Another job may itself be faulty, so its signs count only if it had far fewer on other hosts.
    """
    here = [earlier for earlier in case.signs[case.node] if not earlier.is_excused and earlier.at > sign.at - KEPT_FOR]
    counts = Counter(earlier.job for earlier in here)
    elsewhere = Counter(other.job for node, signs in _undoubted(case) if node != case.node for other in signs)
    return [one for one in here if one.job == sign.job or counts[one.job] >= REPEATS * elsewhere[one.job]]


def _goes_on(case: Case, sign: Sign, trial: Trial) -> bool:
    """Whether this sign shows that the job's faults also occur away from the host on trial."""
    if trial.began:
        # Only the rank that has moved can tell. A faulty script may well have had a bad host too.
        return sign.group in _heirs(trial.group, case.groups)
    others = len(_hosts_with_signs(case, sign.job, sign.at - min(KEPT_FOR, period(trial.span))))
    return not stands_out(max(trial.signs, REPEATS), others, len(case.groups))


def _heirs(group: int, groups: Collection[int]) -> set[int]:
    """Returns the worker groups that may now hold the ranks of ``group``.

    If the job has shrunk, the next or the last group fills the gap.
    """
    if group in groups:
        return {group}
    return {min((other for other in groups if other > group), default=max(groups)), max(groups)}


def _has_followed(case: Case, sign: Sign) -> bool:
    return any(
        other.is_excused and (other.job, other.group) == (sign.job, sign.group) and other.at > sign.at - KEPT_FOR
        for signs in case.signs.values()
        for other in signs
    )


def _hosts_with_signs(case: Case, job: str, since: float) -> set[str]:
    return {node for node, signs in _undoubted(case) if any(sign.job == job and sign.at >= since for sign in signs)}


def _undoubted(case: Case) -> list[tuple[str, Sequence[Sign]]]:
    """The hosts that are neither on trial nor in quarantine, with their signs."""
    doubted = {*case.quarantined, *case.trials}
    return [(node, signs) for node, signs in case.signs.items() if node not in doubted]
