"""The child of an agent in place of a keeper: ``stand_in.py TEMPLATE_SOCKET KEEPER ARGUMENTS_FOR_PYTHON...``

It has the template fork the keeper, and ends as the keeper does. If it is killed, so is the keeper.
"""

import marshal
import os
import socket
import sys

address, keeper, program, *arguments = sys.argv[1:]
path = arguments[arguments.index("--socket") + 1]
if program != keeper or os.path.exists(path):
    # The keeper of another release, or one that has to deal with the socket of an earlier keeper.
    os.execv(sys.executable, [sys.executable, program, *arguments])

template = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
template.connect(address)
# The agent connects only if its own child listens.
with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
    os.umask(0o177)
    listener.bind(path)
    listener.listen()
    order = marshal.dumps((arguments, dict(os.environ), os.getcwd()))
    socket.send_fds(template, [order], [listener.fileno(), 0, 1, 2])
code = int(template.recv(16))
if code < 0:
    os.kill(os.getpid(), -code)
os._exit(code)
