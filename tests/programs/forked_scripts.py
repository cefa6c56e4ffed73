"""Runs scripts in forks of one process that has torch loaded: importing it would cost each script seconds.

Each line of the standard input is a JSON object with the script, its environment and the file for its output. The
process answers with the fork's process id. It ends with its input.
"""

from __future__ import annotations

import json
import os
import runpy
import signal
import sys
import traceback

import torch
import torch.nn.parallel
import torch.optim

torch.optim.AdamW([torch.nn.Parameter(torch.ones(1))])  # imports what the first optimizer needs
signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # the kernel forgets ended forks at once
for line in sys.stdin:
    order = json.loads(line)
    pid = os.fork()
    if pid == 0:
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        output = os.open(order["output"], os.O_WRONLY | os.O_CREAT | os.O_APPEND)
        os.dup2(output, 1)
        os.dup2(output, 2)
        os.environ.clear()
        os.environ.update(order["environment"])
        sys.argv = [order["script"]]
        try:
            runpy.run_path(order["script"], run_name="__main__")
        except BaseException:
            traceback.print_exc()
        sys.stdout.flush()
        os._exit(0)  # to take torch apart would cost a second
    print(pid, flush=True)
os._exit(0)
