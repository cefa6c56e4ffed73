"""Jobs on machines that share nothing but a bucket, and that can vanish with all their processes and files."""

import contextlib
import os
import re
import subprocess
import tempfile
from pathlib import Path

import psutil

from seamark._storage.catalog import steps_in, trainings_in
from support.checkout import PROGRAMS
from support.job_specs import NO_HOST_WAIT
from support.standalone import SEAMARK, descendants_of, wait_for

SCRIPT = PROGRAMS / "unchanged/spot_training.py"


def saved_steps(location):
    return [saved for training in trainings_in(location) for saved in steps_in(training) if saved.is_complete]


def result_in(text):
    return re.search(r"RESULT (\w{32})", text)[1]


def vanish(home):
    """Ends all processes of the machine that has its files in this directory."""
    while processes := descendants_of(home):
        # No process may react to the end of another.
        for action in (psutil.Process.suspend, psutil.Process.kill):
            for process in processes:
                with contextlib.suppress(psutil.NoSuchProcess):
                    action(process)


class Machine(contextlib.ExitStack):
    """Leaving the block is the loss of the machine. With ``pod``, a scheduler's variables, it is one of several."""

    def __init__(self, location, *options, script=(SCRIPT,), ranks=2, every="1", pod=None, prefix=()):
        super().__init__()
        self.home = home = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="seamark-")))
        (home / "hold").touch()
        self.env = os.environ | dict.fromkeys(["XDG_RUNTIME_DIR", "XDG_STATE_HOME", "TMPDIR"], str(home))
        self.env |= {"HOLD": str(home / "hold"), "SEAMARK_SAVE_EVERY": every, **NO_HOST_WAIT}
        self.env |= {"XDG_CONFIG_HOME": str(home), **(pod or {"PET_STANDALONE": "1"})}
        command = [*prefix, *SEAMARK, "run", f"--nproc-per-node={ranks}", "--auto-resume", *options]
        with (home / "terminal").open("w") as log:
            command += ["--checkpoint-dir", location, *script]
            self.job = subprocess.Popen(command, cwd=home, env=self.env, stdout=log, stderr=log)
        self.callback(self._vanish)

    @property
    def text(self):
        return (self.home / "terminal").read_text()

    def steps(self):
        return list(map(int, re.findall(r"STEP (\d+) ", self.text)))

    def wait(self, condition, seconds=120):
        def holds():
            has_ended, found = self.job.poll() is not None, condition()
            assert found or not has_ended, self.text
            return found

        return wait_for("the job", holds, seconds)

    def train(self, count):
        first = self.wait(self.steps)[-1]
        self.wait(lambda: self.steps()[-1] >= first + count)

    def preempt(self):
        self.job.terminate()
        assert self.job.wait(90) == 143, self.text

    def finish(self):
        (self.home / "hold").unlink()
        assert self.job.wait(180) == 0, self.text
        return result_in(self.text)

    def seamark(self, *words):
        return subprocess.run(
            [*SEAMARK, *words], env=self.env | {"COLUMNS": "200"}, capture_output=True, text=True, check=True
        ).stdout

    def _vanish(self):
        print(re.sub(r"STEP .*\n", "", self.text))
        vanish(str(self.home))
        self.job.wait()
