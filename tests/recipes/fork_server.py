"""``fork_server.py SOCKET MODULES``: imports torch and these once, and forks ranks with the variables of torchrun.

An order is a line of JSON, and its answer is an exit code. With ``resumes``, the server stands in for the daemons:
the ranks get the hooks and the host's memory, and all are restarted after a failure.
"""

import atexit
import contextlib
import gc
import importlib
import itertools
import json
import logging
import os
import runpy
import signal
import socket
import socketserver
import subprocess
import sys
import tempfile
import time
import warnings
from pathlib import Path

import psutil
import torch._dynamo
import torch.distributed.fsdp  # noqa: F401

# Accelerate would silence the warnings of LR schedulers for all scripts.
with warnings.catch_warnings():
    for module in sys.argv[2].split(","):
        importlib.import_module(module)

STOPPED, FALLEN, TIMED_OUT, ABORTED, VANISHED, PREEMPTED = 3, 119, 124, 130, 137, 143
RESTARTS = 3


def fork(function, *arguments):
    """Calls the function in a process group of its own, and ends there as Python would."""
    if child := os.fork():
        return child
    code = 0
    try:
        os.setpgid(0, 0)
        function(*arguments)
    except SystemExit as end:
        code = int(end.code or 0)
    except BaseException as error:
        sys.last_value, code = error, 1
        sys.excepthook(type(error), error, error.__traceback__)
    if code == 0:
        atexit._run_exitfuncs()
    sys.stdout.flush()
    os._exit(code)


def run_rank(rank, resumes):
    os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank))
    sys.argv, around = ["../train.py"], contextlib.nullcontext()
    if resumes:
        from seamark._auto.install import fork_server as hooks

        logging.getLogger("seamark").addHandler(handler := logging.StreamHandler())
        handler.setFormatter(logging.Formatter("note: %(message)s"))
        hooks.install()
        around = hooks.running_script(sys.argv)
    with around:
        runpy.run_path(os.path.abspath(sys.argv[0]), run_name="__main__")


def has_vanished():
    """Kills all processes of the job if the machine's loss is requested, and returns whether it is."""
    if not Path("../records/vanish").exists():
        return False
    # No process may react to the end of another.
    for action in (psutil.Process.suspend, psutil.Process.kill):
        for process in psutil.Process().children(recursive=True):
            with contextlib.suppress(psutil.NoSuchProcess):
                action(process)
    return True


def run_ranks(ranks, resumes, timeout):
    with socket.create_server(("127.0.0.1", 0)) as free:
        os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(free.getsockname()[1]))
    os.environ.update(WORLD_SIZE=str(ranks), LOCAL_WORLD_SIZE=str(ranks), GROUP_RANK="0", TORCHELASTIC_RUN_ID="none")
    children, codes = [fork(run_rank, rank, resumes) for rank in range(ranks)], []
    request, is_stopped, end = Path("../records/sigterm"), False, time.monotonic() + timeout

    def signal_all(send, number):
        for child in children:
            with contextlib.suppress(ProcessLookupError):
                send(child, number)

    while len(codes) < ranks and (is_stopped or not any(codes)) and time.monotonic() < end:
        child, status = os.waitpid(-1, os.WNOHANG)
        codes += [os.waitstatus_to_exitcode(status)] * bool(child)
        if has_vanished():
            return VANISHED
        if request.exists():
            request.unlink()
            signal_all(os.kill, signal.SIGTERM)
            is_stopped, end = True, time.monotonic() + 15
        time.sleep(0.01)
    signal_all(os.killpg, signal.SIGKILL)
    for _ in range(ranks - len(codes)):
        os.wait()
    code = next(filter(None, codes), 0 if len(codes) == ranks else TIMED_OUT)
    return PREEMPTED if is_stopped and code else code


def run_job(ranks, timeout):
    import seamark._tracking.tracked  # noqa: F401 - as a keeper does
    from seamark._base.environment import AUTO_RESUME, GENERATION, MEMORY_FD
    from seamark._base.system_calls import memfd_create
    from seamark._storage.last_save import save_all
    from seamark._worker.host.host_memory import MEMFD_NAME, host_memory

    os.environ.update({AUTO_RESUME: str(os.getpid()), MEMORY_FD: str(memfd_create(MEMFD_NAME))})
    failures = 0
    for generation in itertools.count():
        os.environ[GENERATION] = str(generation)
        code = run_ranks(ranks, True, timeout)
        failures += code != FALLEN
        if code in (0, PREEMPTED, ABORTED, VANISHED, TIMED_OUT) or failures > RESTARTS:
            break
    if code not in (0, VANISHED):
        writer = fork(lambda: save_all(host_memory(), ranks_have_ended=True))
        while not os.waitpid(writer, os.WNOHANG)[0]:
            if has_vanished():
                return VANISHED
            time.sleep(0.01)
    return STOPPED if code == ABORTED else code


def become_host(setup):
    """Enters new namespaces, and runs the words of ``Host.setup`` in them."""
    os.unshare(os.CLONE_NEWNS | os.CLONE_NEWUTS)
    subprocess.run([*setup, "true"], check=True)


class Order(socketserver.StreamRequestHandler):
    def handle(self):
        directory, ranks, resumes, timeout, variables, setup = json.loads(self.rfile.readline())
        if setup:
            become_host(setup)
        os.environ.update(variables)
        tempfile.tempdir = None
        os.chdir(directory)
        sys.path[0] = os.path.abspath("../site-packages")
        if os.path.exists(customizing := f"{sys.path[0]}/sitecustomize.py"):
            os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, (sys.path[0], os.environ.get("PYTHONPATH"))))
            runpy.run_path(customizing)
        for number in (1, 2):
            os.dup2(os.open("../terminal", os.O_WRONLY | os.O_APPEND | os.O_CREAT), number)
        self.wfile.write(b"%d\n" % (run_job(ranks, timeout) if resumes else run_ranks(ranks, False, timeout)))


class Server(socketserver.ForkingMixIn, socketserver.UnixStreamServer):
    pass


gc.freeze()
with Server(sys.argv[1], Order) as server:
    print("ready", flush=True)
    server.serve_forever()
