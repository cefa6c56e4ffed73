"""A process that a killed rank leaves behind, such as a loader's worker, does not keep the next job from resuming."""

import os
import signal

from seamark._base.environment import GENERATION
from support.trials import KILLED, read, write

FORK = """
def leave_orphan():
    if not os.path.exists("../orphan"):
        if not (pid := os.fork()):
            time.sleep(120)
            os._exit(0)
        os.setpgid(pid, pid)
        Path("../orphan").write_text(str(pid))
"""


def test_the_fork_of_a_killed_rank_does_not_lock_its_checkpoints(trial, tmp_path, script):
    write(script, FORK, end="leave_orphan()")
    out = tmp_path / "run"
    assert trial(out, script, kill_at=13) == KILLED, read(out)
    try:
        assert trial(out, script, ends_job=True) == 0, read(out)
        assert trial(out, script, variables={GENERATION: "0"}) == 0, read(out)
    finally:
        os.kill(int(read(tmp_path, "orphan")), signal.SIGKILL)
    assert "resumed from step" in read(out)
