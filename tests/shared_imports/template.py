"""Imports modules once, and forks a keeper for each stand-in: ``template.py LISTENING_FD KEEPER MODULES``

It ends with its standard input.
"""

import ctypes
import importlib
import marshal
import os
import runpy
import select
import signal
import socket
import sys
import tempfile

del sys.path[0]
stand_ins, keeper, modules = socket.socket(fileno=int(sys.argv[1])), sys.argv[2], sys.argv[3].split(",")
package = runpy.run_path(keeper)["package"](os.path.dirname(keeper))
program = importlib.import_module(f"{package.__name__}.program")


def serve() -> socket.socket:
    """Returns in a fork for each stand-in."""
    os.environ.update(dict.fromkeys(program.THREAD_VARIABLES, "1"))
    preloaded = None
    while sys.stdin not in select.select([stand_ins, sys.stdin], [], [])[0]:
        preloaded = preloaded or program.preload(modules)
        assert preloaded.reason is None, preloaded.reason
        signal.signal(signal.SIGCHLD, signal.SIG_IGN)
        stand_in, _ = stand_ins.accept()
        if os.fork() == 0:
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            stand_ins.close()
            return stand_in
        stand_in.close()
    os._exit(0)


def watch(pid: int, stand_in: socket.socket) -> None:
    """Ends the keeper and its stand-in together."""
    try:
        if stand_in in select.select([stand_in, os.pidfd_open(pid)], [], [])[0]:
            os.kill(pid, signal.SIGKILL)
        stand_in.send(b"%d" % os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
    finally:
        os._exit(0)


def take_environment(env: dict[str, str]) -> None:
    """Also in /proc, where the tests look for processes that a job has left behind."""
    getenv = ctypes.CDLL(None).getenv
    getenv.restype = ctypes.c_void_p
    room, size = getenv(b"ROOM"), len(os.environ["ROOM"])
    os.environ.clear()
    os.environ.update(env)
    shown = b"".join(b"\0%s=%s" % pair for pair in os.environb.items())
    assert len(shown) < size
    ctypes.memmove(room, shown.ljust(size, b"\0"), size)
    tempfile.tempdir = None


stand_in = serve()
order, descriptors, _, _ = socket.recv_fds(stand_in, 1 << 18, 4)
if pid := os.fork():
    for descriptor in descriptors:
        os.close(descriptor)
    watch(pid, stand_in)
stand_in.close()
for number, descriptor in enumerate(descriptors[1:]):
    os.dup2(descriptor, number)
    os.close(descriptor)
arguments, env, directory = marshal.loads(order)
os.chdir(directory)
take_environment(env)
program.show_command_line([sys.executable, keeper, *arguments])
listener = socket.socket(fileno=descriptors[0])
listener.set_inheritable(False)
# Once the agent has connected, the socket becomes this process's own.
select.select([listener], [], [], 10.0)
listener.listen()
program.listen = lambda path: listener
program.run(arguments)
