"""Runs in place of Python: ``stand_in.py TEMPLATE_SOCKET KEEPER ARGUMENTS_FOR_PYTHON...``

It has the template fork the program, passes signals on, and ends as the program does. If it is killed, so is the
program.
"""

# Importing `signal` and `socket` would double the time of this process.
import _signal
import _socket
import marshal
import os
import sys

address, keeper, *arguments = sys.argv[1:]
keeper_socket = arguments[2] if arguments[1] == "--socket" else None
if keeper_socket and (arguments[0] != keeper or os.path.exists(keeper_socket)):
    # The keeper of another release, or one that has to deal with the socket of an earlier keeper.
    os.execv(sys.executable, [sys.executable, *arguments])

descriptors = [0, 1, 2, os.open("/proc/self/ns/net", os.O_RDONLY)]
umask = os.umask(0o177)
if keeper_socket:
    # The agent connects only if its own child listens.
    listener = _socket.socket(_socket.AF_UNIX, _socket.SOCK_SEQPACKET)
    listener.bind(keeper_socket)
    listener.listen()
    descriptors.append(listener.detach())

template = _socket.socket(_socket.AF_UNIX, _socket.SOCK_SEQPACKET)
template.connect(address)
order = marshal.dumps((arguments, dict(os.environ), os.getcwd(), umask))
rights = b"".join(descriptor.to_bytes(4, sys.byteorder) for descriptor in descriptors)
template.sendmsg([order], [(_socket.SOL_SOCKET, _socket.SCM_RIGHTS, rights)])
for descriptor in descriptors:
    os.close(descriptor)


def pass_on(number: int, _: object) -> None:
    try:  # noqa: SIM105
        template.send(b"%d" % number)
    except ConnectionError:
        pass  # the program has just ended


for number in (_signal.SIGHUP, _signal.SIGINT, _signal.SIGTERM, _signal.SIGUSR1, _signal.SIGUSR2):
    _signal.signal(number, pass_on)
code = int(template.recv(16))
if code < 0:
    if code != -_signal.SIGKILL:
        _signal.signal(-code, _signal.SIG_DFL)
    os.kill(os.getpid(), -code)
os._exit(code)
