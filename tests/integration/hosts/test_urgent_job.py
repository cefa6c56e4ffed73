"""A job of a real cluster gives way to an urgent one, and then ends with the weights that it has under torchrun."""

import json
import re
from contextlib import closing

import pytest

from support.spot_machines import SCRIPT, result_in
from support.standalone import torchrun, wait_for
from support.suite import suite

pytestmark = [pytest.mark.suite, pytest.mark.timeout(900)]
URGENT = """
import os, time
print("HERE", flush=True)
while os.path.exists(os.environ["URGENT_HOLD"]):
    time.sleep(0.05)
"""


def steps_of(run):
    """Each of the two ranks prints its steps."""
    return sorted(int(step) for step in re.findall(r"STEP (\d+) of", run.text()))


def test_a_paused_job_loses_no_step_although_its_script_is_edited_and_daemons_are_killed(tmp_path, monkeypatch):
    monkeypatch.setenv("EPOCHS", "3")
    monkeypatch.chdir(tmp_path)
    script = tmp_path / "urgent.py"
    script.write_text(URGENT)
    training = tmp_path / "train.py"
    training.write_text(SCRIPT.read_text())
    holds = {name: tmp_path / name for name in ("NODE_HOLD", "URGENT_HOLD")}
    for hold in holds.values():
        hold.touch()
    options = ("--auto-resume", "--max-restarts=0", "--nproc-per-node=2")
    with (
        suite(tmp_path / "suite", agents=1, slots=2, env={name: str(hold) for name, hold in holds.items()}) as made,
        closing(made.run(tmp_path / "low", *options, name="low", script=training, quiet=False)) as low,
    ):
        wait_for("a step", lambda: low.check_alive() or steps_of(low), 300)
        options = ("--priority=5", "--preload=none")
        with closing(made.run(tmp_path / "urgent", *options, name="urgent", script=script, quiet=False)) as urgent:
            wait_for("the urgent job", lambda: low.check_alive() or "HERE" in urgent.text())
            paused_at = steps_of(low)[-1]
            training.write_text(SCRIPT.read_text().replace(".square()", ".abs()"))
            made.kill("coordinator", "agent-0")
            wait_for("the status", lambda: re.search(r"low .* paused ", made.command("status", code=None)))
            made.wait_healthy()
            assert steps_of(low)[-1] == paused_at
            for hold in holds.values():
                hold.unlink()
            assert urgent.finish() == 0, urgent.text()
        assert low.finish(300) == 0, low.text()
        assert steps_of(low) == sorted(2 * [*range(1, 91)])
        assert not list(made.state.rglob("*.paused"))
        result = result_in(low.text())
        report = json.loads(made.command("report", "--json"))
    assert report["faults"] == []
    assert [(each["job"], each["cause"], each["step"]) for each in report["planned"]] == [("low", "pause", paused_at)]
    assert result == result_in(torchrun(SCRIPT))
