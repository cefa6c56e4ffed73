"""What ``seamark run`` itself prints for a real job."""

import re

from support.standalone import standalone

SCRIPT = """
import os, torch
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
for step in range(20):
    if step == 10 and os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
        os.kill(os.getpid(), 9)
    model(torch.ones(1)).backward()
    optimizer.step()
"""


def test_a_failure_prints_its_cause_the_resumed_step_and_the_lost_time_but_no_routine_phase(tmp_path):
    (script := tmp_path / "train.py").write_text(SCRIPT)
    with standalone(tmp_path, "--auto-resume", "--checkpoint-dir", str(tmp_path / "saves"), script=script) as run:
        assert run.finish() == 0, run.text()
        assert re.search(
            r"(?s)is attached.*killed by SIGKILL.*resumed from step \d+; lost .*succeeded.*is step 20 in", run.text()
        )
        assert len(run.text().splitlines()) == 4, run.text()
        assert re.search(r"\(.*1 restart, lost .*; resumes: 1 ", run.text().splitlines()[-1])
        assert not re.search("ranks ·|(starts|stops) the workers", run.text())
