"""Starts generated scripts: under plain Python, and as jobs of one cluster that all trials share."""

from __future__ import annotations

import itertools
import json
import os
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

from recipes import full_host, machines, made_up_secrets
from recipes.choices import Recipe
from recipes.hosts import Host
from seamark._base.environment import CHECKPOINT_DIR
from support.buckets import seaweedfs
from support.checkout import ROOT
from support.spot_machines import vanish
from support.standalone import Run, wait_for
from support.suite import suite

TIMEOUT = 240
STOPPED, PREEMPTED, VANISHED = 3, 143, 137
UNDER_SCHEDULER = {"LSB_JOBID": "1"}
"""Only under a scheduler does SIGTERM to the command stop a job of a standing cluster."""
PREFIXES = {
    "cpu": ("env", "CUDA_VISIBLE_DEVICES="),
    "gpu": ("env", "CUDA_VISIBLE_DEVICES=0,1", str(ROOT / "tests/gpu/simulator/run"), "2"),
}
IMPORTS = {"fsdp2": ",torch.distributed.fsdp", "accelerate": ",accelerate"}
IMPORTS_OF_TRAINERS = {"transformers": "transformers.trainer,torch.utils.tensorboard", "lightning": "lightning.pytorch"}


def ranks_of(recipe: Recipe) -> int:
    return 1 if recipe["parallelism"] == "no" else 2


def set_variables(home: Path, variables: dict[str, str]) -> None:
    """Sets the user's own variables for the next starts of the script in this home."""
    (home / "records/variables").write_text(json.dumps(variables))


def _variables_of_user(home: Path, recipe: Recipe) -> dict[str, str]:
    path = home / "records/variables"
    variables = json.loads(path.read_text()) if path.exists() else {}
    has_secrets = recipe["setup_secret"] != "no" or recipe["output_secret"] != "no"
    return variables | made_up_secrets.VARIABLES if has_secrets else variables


def _python_path(home: Path) -> str:
    return os.pathsep.join(filter(None, (str(home / "site-packages"), os.environ.get("PYTHONPATH"))))


def _attend(runs: Sequence[Run], records: Path) -> int:
    """Stops the commands of all hosts as the script requests, and returns the job's exit code."""
    sigterm = records / "sigterm"
    loss = records / "vanish"

    def is_over() -> bool:
        return loss.exists() or all(run.process.poll() is not None for run in runs)

    wait_for("the job", lambda: is_over() or sigterm.exists(), TIMEOUT)
    if not loss.exists():
        for run in runs:
            run.process.terminate()
    # One rank may lose the machine while the job stops.
    wait_for("the end of the job", is_over, TIMEOUT)
    if loss.exists():
        for run in runs:
            vanish(run.env["XDG_STATE_HOME"])
        return VANISHED
    return next(filter(None, [run.finish() for run in runs]), 0)


class Runners:
    """Each method runs ``home/train.py`` on its hosts, appends to ``home/terminal``, and returns the exit code.

    A recipe with a shell runs ``home/run.sh`` instead, and its jobs always have daemons.
    """

    def __init__(self, home: Path, stack: ExitStack, *, has_daemons: bool, simulates: bool) -> None:
        self._prefixes = PREFIXES if simulates else PREFIXES | {"gpu": ()}
        self._home, self._stack = home, stack
        self._lock, self._numbers = threading.Lock(), itertools.count()
        self._variables = {"SEAMARK_STRICT_TRANSITIONS": "1", "OMP_NUM_THREADS": "1", "TMPDIR": str(home)}
        self._cluster = has_daemons and stack.enter_context(suite(home / "s", agents=1, slots=64, env=self._variables))

    def run_plainly(self, home: Path, recipe: Recipe) -> int:
        if recipe["shell"] == "no":
            return self._fork(home, recipe, Host(home / "work", {}), {}, resumes=False)
        command = [*self._prefixes[recipe["device"]], "bash", home / "run.sh"]
        env = os.environ | self._variables | _variables_of_user(home, recipe) | {"PYTHONPATH": _python_path(home)}
        with (home / "terminal").open("a") as log:
            options = {"cwd": home / "work", "env": env, "stdout": log, "stderr": log}
            return subprocess.run(command, **options, timeout=TIMEOUT, check=False).returncode

    def run_job(self, home: Path, recipe: Recipe, checkpoint_dir: str, hosts: Sequence[Host]) -> int:
        """With ``checkpoint_dir``, in a container or on a machine that vanishes, the job has daemons of its own."""
        try:
            with full_host.equipped(home, recipe, hosts) as equipped:
                if self._cluster or recipe["shell"] != "no":
                    return self._submit(home, recipe, checkpoint_dir, equipped)
                (host,) = equipped
                variables = {CHECKPOINT_DIR: checkpoint_dir} if checkpoint_dir else {}
                return self._fork(home, recipe, host, variables, resumes=True)
        finally:
            for request in ("sigterm", "vanish", "cutting", "had-snapshot"):
                (home / "records" / request).unlink(missing_ok=True)

    def _submit(self, home: Path, recipe: Recipe, checkpoint_dir: str, hosts: Sequence[Host]) -> int:
        has_own_daemons = bool(checkpoint_dir or hosts[0].container or machines.vanishes(recipe) or not self._cluster)
        options = ["--standalone"] if has_own_daemons and len(hosts) == 1 else []
        options += ["--checkpoint-dir", checkpoint_dir] if checkpoint_dir else []
        options.append("--auto-resume")
        if recipe["shell"] == "no":
            script = home / "train.py"
            options += ["--nproc-per-node", str(ranks_of(recipe) // len(hosts))]
            # One import for all processes of the job, where the default has one for each rank and each standby.
            modules = IMPORTS_OF_TRAINERS.get(recipe["trainer"], "torch.distributed")
            options += ["--preload", f"numpy,torch,torch._dynamo,{modules}{IMPORTS.get(recipe['parallelism'], '')}"]
        else:
            script = home / "run.sh"
            options += ["--", "bash"]
        usual = os.environ | self._variables if has_own_daemons else self._cluster.env | UNDER_SCHEDULER
        more = {"name": f"job-{next(self._numbers)}", "script": script, "quiet": False}
        with ExitStack() as stack:
            terminal = stack.enter_context((home / "terminal").open("a"))
            runs = []
            for number, host in enumerate(hosts):
                prefix = (*host.prefix, *self._prefixes[recipe["device"]])
                prefix += ("env", "--chdir", str(host.work), f"PYTHONPATH={_python_path(home)}")
                env = usual | _variables_of_user(home, recipe) | host.variables
                run = Run(home / f"host-{number}", *options, env=env, prefix=prefix, **more)
                runs.append(stack.enter_context(closing(run)))
            try:
                return _attend(runs, home / "records")
            finally:
                terminal.writelines(run.text() for run in runs)

    def _fork(self, home: Path, recipe: Recipe, host: Host, variables: dict[str, str], *, resumes: bool) -> int:
        assert not host.container, "a job without daemons can't run in a container"
        with socket.socket(socket.AF_UNIX) as connection, connection.makefile("rw") as stream:
            connection.connect(self._fork_server(recipe["device"], recipe["trainer"]))
            variables = variables | _variables_of_user(home, recipe) | host.variables
            order = [str(host.work), ranks_of(recipe), resumes, TIMEOUT, variables, host.setup]
            print(json.dumps(order), file=stream, flush=True)
            return int(stream.readline())

    def _fork_server(self, device: str, trainer: str) -> str:
        address = self._home / f"{device}-{trainer}.socket"
        with self._lock:
            if not address.exists():
                command = [*self._prefixes[device], sys.executable, Path(__file__).with_name("fork_server.py"), address]
                command.append(IMPORTS_OF_TRAINERS.get(trainer, "accelerate"))
                # Otherwise an import that asks for GPUs starts the driver, which no forked process can use.
                env = os.environ | self._variables | {"PYTORCH_NVML_BASED_CUDA_CHECK": "1"}
                server = self._stack.enter_context(subprocess.Popen(command, env=env, stdout=subprocess.PIPE))
                self._stack.callback(server.terminate)
                assert server.stdout.readline() == b"ready\n", "the fork server has not started"
        return str(address)


@contextmanager
def started(
    home: Path, *, has_daemons: bool = True, simulates: bool = True, has_bucket: bool = False
) -> Iterator[Runners]:
    with ExitStack() as stack:
        if has_bucket:
            stack.enter_context(seaweedfs())
        yield Runners(home, stack, has_daemons=has_daemons, simulates=simulates)
