"""Jobs on machines that share nothing but a bucket, and that can vanish with all their processes and files."""

import contextlib
import os
import re
import secrets
import subprocess
import sys
import tempfile
import threading
from collections import deque
from pathlib import Path

import psutil

from seamark._storage.catalog import steps_in, trainings_in
from support.buckets import free_ports
from support.checkout import PROGRAMS
from support.job_specs import NO_HOST_WAIT
from support.standalone import SEAMARK, descendants_of, reference_environment, wait_for
from support.suite import free_ports as consecutive_ports

SCRIPT = PROGRAMS / "unchanged/spot_training.py"
AS_MACHINE = (
    'hostname "$1" && mount --bind "$2/hosts" /etc/hosts && mkdir -p work && mount --bind work "$2/work" && '
    'cd "$2/work" && shift 2 && exec "$@"'
)
"""Each machine has a name, and a disk of its own at the path at which all of them work."""
HOSTS = (0, 1)


def run_under_torchrun(place, *script, hosts=2, ranks=1):
    """Returns the terminal of the first host. The files of a host are in ``place/NUMBER/work``."""
    command = [sys.executable, "-m", "torch.distributed.run", f"--nnodes={hosts}", f"--nproc-per-node={ranks}"]
    command += ["--master-addr=127.0.0.1", f"--master-port={free_ports(1)[0]}", f"--log-dir={place}/logs"]
    env = reference_environment()
    with contextlib.ExitStack() as stack:
        jobs = []
        for host in range(hosts):
            (work := place / f"{host}/work").mkdir(parents=True)
            log = stack.enter_context((work.parent / "terminal").open("w"))
            job = subprocess.Popen(
                [*command, f"--node-rank={host}", *script], cwd=work, env=env, stdout=log, stderr=log
            )
            jobs.append(stack.enter_context(job))
            stack.callback(job.terminate)
        assert [job.wait(3600) for job in jobs] == [0] * hosts, (place / "0/terminal").read_text()
    return (place / "0/terminal").read_text()


_given_ports = deque(maxlen=96)
_choosing_ports = threading.Lock()


def job_of_two_hosts():
    """The variables that a scheduler gives to both."""
    job = {"PET_NNODES": "2", "PET_MASTER_ADDR": "127.0.0.1", "SEAMARK_SECRET": secrets.token_hex(32)}
    with _choosing_ports:
        # The ports of a job in another thread are free too, before it starts and between its runs.
        ports = [port for port in consecutive_ports(len(_given_ports) + 3) if port not in _given_ports][:3]
        _given_ports.extend(ports)
    return job | {"SEAMARK_PORT": str(ports[0])}


def as_host(host, job, place):
    """The arguments for a ``Machine`` with a new name and one rank of this job. It sees its disk at ``place/work``."""
    name = f"spot-{secrets.token_hex(3)}"
    (place / "work").mkdir(exist_ok=True)
    with (place / "hosts").open("a") as hosts:
        hosts.write(f"127.0.0.1 localhost {name}\n")
    prefix = ["unshare", "--uts", "--mount", "sh", "-c", AS_MACHINE, "-", name, place]
    return {"ranks": 1, "pod": job | {"PET_NODE_RANK": str(host)}, "prefix": prefix}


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
    """Leaving the block is the loss of the machine. With ``pod``, a scheduler's variables, it is one of several.

    With ``every=None``, the job has the default settings.
    """

    def __init__(
        self, location, *options, script=(SCRIPT,), ranks=2, every="1", pod=None, prefix=(), mode=("--auto-resume",)
    ):
        super().__init__()
        self.home = home = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="seamark-")))
        (home / "hold").touch()
        self.env = os.environ | dict.fromkeys(["XDG_RUNTIME_DIR", "XDG_STATE_HOME", "TMPDIR"], str(home))
        # A variable that differs between two jobs is an edit, unless its name says that it is a host's.
        self.env |= {"NODE_HOLD": str(home / "hold")}
        self.env |= {"SEAMARK_SAVE_EVERY": every, **NO_HOST_WAIT} if every else {}
        self.env |= {"XDG_CONFIG_HOME": str(home), **(pod or {"PET_STANDALONE": "1"})}
        self.command = [*prefix, *SEAMARK, "run", f"--nproc-per-node={ranks}", *mode, *options]
        self.command += ["--checkpoint-dir", location, *script]
        self.start()
        self.callback(self._vanish)

    def start(self):
        with (self.home / "terminal").open("a") as log:
            self.job = subprocess.Popen(self.command, cwd=self.home, env=self.env, stdout=log, stderr=log)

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
