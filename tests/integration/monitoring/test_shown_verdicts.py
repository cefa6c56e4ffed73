"""The verdicts of real resumes stay visible: on the terminal, in ``why`` and ``report``, and in the run's next job."""

import json
import re
import signal
import subprocess

from support.standalone import SEAMARK, standalone, wait_for

SCRIPT = """
import os, time, torch
torch.manual_seed(0)
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
here = os.path.dirname(__file__)

for step in range(1_000):
    # No snapshot covers a file, so the first resume differs.
    scale = 3.0 if os.path.exists(f"{here}/killed-14") else 1.0
    (scale * model(torch.randn(4, 2)).square().mean()).backward()
    optimizer.step()
    optimizer.zero_grad()
    time.sleep(0.0 if os.path.exists(f"{here}/hurry") else 0.1)
    if step in (14, 34) and os.system(f"mkdir {here}/killed-{step} 2>/dev/null") == 0:
        os.kill(os.getpid(), 9)
"""
DIFFERS = r"the resumed run differs from step \d+ on"


def seamark(run, *arguments):
    return subprocess.run([*SEAMARK, *arguments], env=run.env, capture_output=True, text=True, check=False).stdout


def test_a_difference_stays_with_the_run_although_later_resumes_are_identical(tmp_path):
    (script := tmp_path / "train.py").write_text(SCRIPT)
    options = ("--auto-resume", "--accept-difference", "--checkpoint-dir", str(tmp_path / "saves"))
    with standalone(tmp_path, *options, script=script, name="first") as run:
        wait_for("the second verdict", lambda: run.check_alive() or ": identical" in run.text())
        status = json.loads(seamark(run, "status", "--json"))["standalone"]["first"]
        assert status["coordinator"]["jobs"][0]["checks"]["counts"] == {"differs": 1, "identical": 1}
        assert len(re.findall(DIFFERS, "\n".join(status["notes"]))) == 1
        run.process.send_signal(signal.SIGTERM)
        run.finish()
        during, last = run.text().split("job first preempted")
    assert (len(re.findall(DIFFERS, during)), during.count(": identical")) == (1, 1), during
    assert "resumes: 1 identical, 1 different)" in last
    assert [each["verdict"] for each in run.why()["outcomes"]] == ["differs", "identical"]

    (tmp_path / "hurry").touch()
    with standalone(tmp_path, *options, script=script, name="second") as run:
        assert run.finish() == 0, run.text()
        during, _ = run.text().split("job second succeeded")
    assert len(re.findall(r"resumed from step \d+; (not )?checked", during)) == 1, during
    assert re.search(rf"warning: in the earlier job first, {DIFFERS}", during), during
    assert re.search(rf"(?s)#1 .*{DIFFERS}.*#2 .*: identical.*second succeeded.*checked", seamark(run, "why"))
    assert "a resumed run differs in first;" in seamark(run, "report")
    assert json.loads(seamark(run, "report", "--json"))["total"]["verdicts"]["differs"] == 1
