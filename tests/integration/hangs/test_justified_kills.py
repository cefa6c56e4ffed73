"""Hundreds of faults of all kinds: who was well lives on, and the record says why each of the others was ended."""

from __future__ import annotations

import collections
import itertools
import json
import signal
import time
from pathlib import Path
from typing import Any

import pytest

from programs import train_faults
from support.proofs import SEED
from support.standalone import standalone

pytestmark = [pytest.mark.long, pytest.mark.inprocess]

FAULTS = 500
RANKS = 3
EACH = 20.0
"""Seconds that a fault may cost on a busy machine."""
PAUSE_EVERY, PAUSE = 30.0, 2.5
"""Seconds: now and then the launcher stands still, with the agent and the lighthouse in it."""


@pytest.mark.timeout(180 + EACH * FAULTS)
def test_only_who_has_to_be_ended_is_ended_and_the_record_says_why(tmp_path: Path) -> None:
    arguments = (str(tmp_path), str(FAULTS), str(SEED))
    script = Path(train_faults.__file__)
    options = ("--nproc-per-node", str(RANKS), "--max-restarts", "1000000")
    with standalone(tmp_path / "run", *options, script=script, arguments=arguments) as run:
        until = time.monotonic() + EACH * FAULTS + 60
        while run.process.poll() is None and time.monotonic() < until:
            time.sleep(PAUSE_EVERY)
            run.process.send_signal(signal.SIGSTOP)
            time.sleep(PAUSE)
            run.process.send_signal(signal.SIGCONT)
        assert run.finish(1.0) == 0, run.text()[-5000:] + run.logs()
        incidents = {one["iteration"]: one for one in run.incidents()}
    said = [
        [json.loads(line) for line in (tmp_path / f"rank_{rank}.jsonl").read_text().splitlines()]
        for rank in range(RANKS)
    ]
    wrong = [
        f"rank {rank}, iteration {before['iteration']}, {before['kind']} {before['victims']}: {trouble}"
        for rank, entries in enumerate(said)
        for before, after in itertools.pairwise(entries)
        if (trouble := unjustified(rank, before, after, incidents.get(before["iteration"])))
    ]
    print(collections.Counter(entry["kind"] for entry in said[0][:-1]))
    assert not wrong, "\n".join(wrong)
    assert said[0][-1]["restarts"] >= FAULTS


def unjustified(rank: int, before: dict[str, Any], after: dict[str, Any], incident: dict[str, Any] | None) -> str:
    """What is wrong with what became of a rank between two iterations; empty if all is as it has to be."""
    if incident is None:
        return "there is no record of it"
    kind, victim, replaced = before["kind"], rank in before["victims"], before["pid"] != after["pid"]
    failures = [*incident["failures"], *incident["consequences"]]
    causes = {one["cause"]["kind"] for one in failures if one["rank"] == rank}
    told = f"{causes or 'no failure of it'} in {[one['cause'] for one in failures]}"
    if replaced and not victim:
        # Gloo forgets to wake a collective now and then.
        return "" if causes == {"stuck"} else f"a healthy process was ended: {told}"
    if victim and replaced != (kind not in train_faults.STAYS):
        return f"its process {'was ended' if replaced else 'lives on'}: {told}"
    if replaced and not causes & {"signal", "exit", "hang", "stuck"}:
        return f"the record does not say why it was ended: {told}"
    hang = any(one["cause"]["kind"] == "hang" for one in failures)
    if hang != (kind in train_faults.HANGS):
        return f"{'an alarm' if hang else 'no alarm'}: {told}"
    if hang and victim and not any(one["awaited"] for one in failures):
        return f"the record does not say who was waited for: {told}"
    return ""
