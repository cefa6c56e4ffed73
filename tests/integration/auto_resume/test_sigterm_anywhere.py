"""SIGTERM to one rank calls a vote, wherever the ranks are."""

import re

import pytest

from support.checkout import PROGRAMS
from support.proofs import SEED, size
from support.standalone import standalone, torchrun

pytestmark = pytest.mark.integration

SCRIPT, RANKS, COUNT = PROGRAMS / "sigterm_anywhere.py", 3, size(6, 30)
STEPS = str(40 * COUNT + 10)


@pytest.mark.proof
@pytest.mark.timeout(900)
def test_sigterm_at_random_moments_saves_within_a_few_steps_and_changes_no_weight(tmp_path):
    plain, out = tmp_path / "plain", tmp_path / "marks"
    plain.mkdir()
    out.mkdir()
    torchrun(SCRIPT, str(plain), "0", str(SEED), STEPS, ranks=RANKS)
    options = "--auto-resume", "--nproc-per-node", str(RANKS), "--max-restarts", str(COUNT)
    script = {"script": SCRIPT, "arguments": (str(out), str(COUNT), str(SEED), STEPS)}
    with standalone(tmp_path / "job", *options, prefix=("env", "--chdir", str(tmp_path / "job")), **script) as run:
        assert run.finish(800) == 0, run.text() + run.logs()
        text = " ".join(run.text().split())
    assert (out / "weights").read_text() == (plain / "weights").read_text()
    struck = sorted(int(mark.name.rpartition("-")[2]) for mark in out.glob("sigterm-*"))
    resumed = list(map(int, re.findall(r"resumed from step (\d+)", text)))
    later = [saved - step for step, saved in zip(struck, resumed, strict=True)]
    print(f"steps from SIGTERM to the saved state: {later}")
    assert len(later) == COUNT
    # The timer's signal may arrive only in the following step.
    assert all(0 < steps <= 4 for steps in later), text
    assert "no rank makes progress" not in text
