"""Runs scripts plainly, and as ``--auto-resume`` does while they are killed. It imports torch once, and forks each try.

Each line of stdin is a JSON object with the fields of `attempt`; the answer is a line with the exit code.
"""

from __future__ import annotations

import atexit
import contextlib
import gc
import json
import multiprocessing
import os
import runpy
import signal
import sys
import tempfile
import threading
import traceback

import torch
import torch._dynamo
from torch.optim.optimizer import register_optimizer_step_post_hook

import seamark._tracking.tracked  # noqa: F401 - as a keeper does
from seamark._base.environment import AUTO_RESUME, GENERATION, MEMORY_FD
from seamark._base.system_calls import memfd_create
from seamark._engine import pacing
from seamark._engine.fall_back import ending
from seamark._storage.last_save import save_all
from seamark._worker.host.host_memory import MEMFD_NAME, host_memory


def count_moments(kill_at):
    """Each backward pass, update and forward pass without gradients is a moment for a kill."""
    moments, pid = 0, os.getpid()

    def reach(kind):
        nonlocal moments
        if os.getpid() == pid and not torch.compiler.is_compiling():
            moments += 1
            os.write(log, kind)
            if moments == kill_at:
                os.killpg(0, signal.SIGKILL)

    log, backward = os.open("moments", os.O_WRONLY | os.O_APPEND | os.O_CREAT), torch.autograd.backward
    torch.autograd.backward = lambda *given, **named: reach(b"b") or backward(*given, **named)
    register_optimizer_step_post_hook(torch.compiler.disable(lambda *_: reach(b"u")))
    torch.nn.modules.module.register_module_forward_pre_hook(
        lambda *_: None if torch.is_grad_enabled() else reach(b"e")
    )


def attempt(
    directory, command, resumes=True, kill_at=0, variables=None, ends_job=False, rare=False, restarts_freely=False
):
    os.setpgid(0, 0)
    os.chdir(directory)
    os.environ["SEAMARK_MAX_OVERHEAD"] = "auto" if rare else "none"
    os.environ.update({"XDG_CACHE_HOME": f"{directory}/../cache", **(variables or {})})
    # The import of torch has fixed this before the attempt could set TMPDIR.
    tempfile.tempdir = None
    if rare:
        pacing.CREDIT = 0.0
    if restarts_freely:
        # The test restarts the script, as the daemons would.
        ending.has_daemons = lambda: True
        ending.PATIENCE = 0
    for number in (1, 2):
        os.dup2(os.open("terminal", os.O_WRONLY | os.O_APPEND | os.O_CREAT), number)
    if ends_job:
        sys.exit(not save_all(host_memory(), ranks_have_ended=True))
    # These scripts have no main guard. The generated ones in tests/recipes also take their workers from a fork server.
    multiprocessing.set_start_method("fork", force=True)
    count_moments(kill_at)
    around = contextlib.nullcontext()
    if resumes:
        from seamark._auto.install import fork_server as hooks

        os.environ[AUTO_RESUME] = host_memory().id
        hooks.install()
        around = hooks.running_script(command)
    sys.argv, sys.path[0] = command, os.path.dirname(command[0])
    with around:
        runpy.run_path(command[0], run_name="__main__")


def run(order):
    try:
        attempt(**order)
        code = 0
    except SystemExit as end:
        code = int(end.code or 0)
    except BaseException as error:
        sys.last_value, code = error, 1
        sys.excepthook(type(error), error, error.__traceback__)
    threading._shutdown()
    atexit._run_exitfuncs()
    sys.stdout.flush()
    return code


torch.set_num_threads(1)
gc.freeze()  # as a keeper does
memories = {}
for restarts, line in enumerate(sys.stdin):
    order = json.loads(line)
    memory = memories[order["directory"]] = memories.get(order["directory"]) or memfd_create(MEMFD_NAME)
    os.environ.update({MEMORY_FD: str(memory), GENERATION: str(restarts)})
    if (child := os.fork()) == 0:
        try:
            os._exit(run(order))
        finally:
            traceback.print_exc()
            os._exit(70)
    code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    with contextlib.suppress(ProcessLookupError):
        os.killpg(child, signal.SIGKILL)
    if order.get("ends_job"):
        os.close(memories.pop(order["directory"]))
    print(code, flush=True)
