"""Imports modules once, and forks a program for each stand-in: ``template.py LISTENING_FD KEEPER MODULES WHEN``

The program is a keeper, the command ``seamark`` or a worker of pytest-xdist. The template imports the modules at once
if ``WHEN`` is "now", and otherwise for the first stand-in. It ends with its standard input.
"""

import atexit
import contextlib
import ctypes
import gc
import importlib
import importlib.util
import marshal
import os
import runpy
import select
import signal
import socket
import sys
import tempfile
from functools import cache, partial
from pathlib import Path

del sys.path[0]
stand_ins = socket.socket(fileno=int(sys.argv[1]))
keeper, modules, when = sys.argv[2:5]
workers = []
# Registered before all others, so that it runs last.
atexit.register(lambda: workers and end_quickly(workers[0].status))
package = runpy.run_path(keeper)["package"](os.path.dirname(keeper))
program = importlib.import_module(f"{package.__name__}.program")
system_calls = importlib.import_module(f"{package.__name__}.system_calls")
libc = ctypes.CDLL(None)


@cache
def load() -> None:
    os.environ.update(dict.fromkeys(program.THREAD_VARIABLES, "1"))
    if modules == "none":
        # The job imports nothing in advance, but its TCPStore would take half a second to load these libraries.
        libraries = Path(importlib.util.find_spec("torch").origin).with_name("lib")
        ctypes.CDLL(str(libraries / "libtorch_global_deps.so"), mode=ctypes.RTLD_GLOBAL)
        ctypes.CDLL(str(libraries / "libtorch_python.so"))
    preloaded = program.preload([] if modules == "none" else modules.split(","))
    assert preloaded.reason is None, preloaded.reason


def serve() -> socket.socket:
    """Returns in a fork for each stand-in."""
    if when == "now":
        load()
    while sys.stdin not in select.select([stand_ins, sys.stdin], [], [])[0]:
        load()
        signal.signal(signal.SIGCHLD, signal.SIG_IGN)
        stand_in, _ = stand_ins.accept()
        if os.fork() == 0:
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            stand_ins.close()
            return stand_in
        stand_in.close()
    os._exit(0)


def watch(pid: int, stand_in: socket.socket) -> None:
    """Gives the program the signals of its stand-in, and ends the two together."""
    try:
        ended = system_calls.pidfd_open(pid)
        while ended not in select.select([stand_in, ended], [], [])[0]:
            os.kill(pid, int(stand_in.recv(16) or signal.SIGKILL))
            select.select([ended], [], [], 0.001)
        stand_in.send(b"%d" % os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
        # Closing a socket with an unread signal would destroy the exit code on its way.
        while stand_in.recv(16):
            pass
    finally:
        os._exit(0)


def take_environment(env: dict[str, str]) -> None:
    """Also in /proc, where the tests look for processes that a job has left behind."""
    libc.getenv.restype = ctypes.c_void_p
    room, size = libc.getenv(b"ROOM"), len(os.environ["ROOM"])
    os.environ.clear()
    os.environ.update(env)
    shown = b"".join(b"\0%s=%s" % pair for pair in os.environb.items())
    assert len(shown) < size
    ctypes.memmove(room, shown.ljust(size, b"\0"), size)
    tempfile.tempdir = None


def take_descriptors(standard: list[int], network: int) -> None:
    for number, descriptor in enumerate(standard):
        os.dup2(descriptor, number)
        os.close(descriptor)
    if not os.path.samefile(network, "/proc/self/ns/net"):
        assert libc.setns(network, 0) == 0
    os.close(network)


def keep_modules_frozen() -> None:
    """Otherwise the program would go through all objects of the template when it ends, and copy their memory."""
    gc.freeze = gc.unfreeze = lambda: None


def end_quickly(status: int) -> None:
    """Frees only what the script has made. The interpreter's own end would add half a second to each worker."""
    if status >= 0:
        for name in reversed(list(script := vars(sys.modules["__main__"]))):
            if not name.startswith("__"):
                script[name] = None
        for stream in (sys.stdout, sys.stderr):
            with contextlib.suppress(Exception):
                stream.flush()
        libc.fflush(None)
        os._exit(status)


def run_keeper(arguments: list[str], descriptor: int) -> None:
    keep_modules_frozen()
    sys.modules[f"{package.__name__}.preload"].use_huge_pages = lambda: None  # the template has done it
    listener = socket.socket(fileno=descriptor)
    listener.set_inheritable(False)
    # Once the agent has connected, the socket becomes this process's own.
    select.select([listener], [], [], 10.0)
    listener.listen()
    program.listen = lambda path: listener
    workers.append(sys.modules[f"{package.__name__}.worker"].EXIT)
    program.run(arguments)


def run_module(name: str, arguments: list[str]) -> None:
    keep_modules_frozen()
    os.setsid()
    sys.argv[1:] = arguments
    program.run_and_exit(partial(runpy.run_module, name, run_name="__main__", alter_sys=True))


stand_in = serve()
order, descriptors, _, _ = socket.recv_fds(stand_in, 1 << 18, 5)
if pid := os.fork():
    for descriptor in descriptors:
        os.close(descriptor)
    watch(pid, stand_in)
stand_in.close()
arguments, env, directory, umask = marshal.loads(order)
take_descriptors(descriptors[:3], descriptors[3])
os.chdir(directory)
os.umask(umask)
take_environment(env)
program.show_command_line([sys.executable, *arguments])
if arguments[0] == "-m":
    run_module(arguments[1], arguments[2:])
elif arguments[:2] == ["-u", "-c"]:
    sys.argv = ["-c"]
    exec(arguments[2], {"__name__": "__main__"})
else:
    run_keeper(arguments[1:], descriptors[4])
