"""The commands of a job's hosts on loopback. They share only the checkpoint directory."""

import contextlib
import os
import secrets
import socket

from seamarkd.config.rendezvous import LOWEST_PORT
from support.spot_machines import Machine
from support.standalone import descendants_of, wait_for

IN_POD = {"KUBERNETES_SERVICE_HOST": "127.0.0.1"}
RANK = """
import os, time
print("HERE", *map(os.environ.get, ["RANK", "NODE_RANK", "WORLD_SIZE", "OF_HOST", "SEAMARK_SECRET"]), flush=True)
while os.path.exists(os.environ["NODE_HOLD"]):
    time.sleep(0.05)
raise SystemExit(int(os.environ.get("CODE", 0)))
"""


def unused_ports():
    while True:
        first = LOWEST_PORT + 3 * secrets.randbelow(1_300)
        with contextlib.suppress(OSError):
            for port in range(first, first + 3):
                socket.create_server(("127.0.0.1", port)).close()
            return str(first)


@contextlib.contextmanager
def hosts_of_a_job(tmp_path, script=None, **variables):
    """Yields a function that starts the command of a host, on a new machine. The default script imports no torch."""
    file = script or tmp_path / "train.py"
    preload = [] if script else ["--preload=none"]
    if not script:
        file.write_text(RANK)
    job = {"PET_NNODES": "2", "PET_MASTER_ADDR": "127.0.0.1", "SEAMARK_SECRET": secrets.token_hex(32)}
    # The tests themselves may run in a pod.
    job |= {"SEAMARK_PORT": unused_ports(), "KUBERNETES_SERVICE_HOST": ""} | variables

    def start(rank, *options, before=(), after=(), every="1", prefix=(), **env):
        pod = job | {"PET_NODE_RANK": str(rank), "OF_HOST": f"host{rank}"} | env
        words = (*before, file, *after)
        return stack.enter_context(
            Machine(tmp_path / "out", *preload, *options, script=words, ranks=1, every=every, prefix=prefix, pod=pod)
        )

    with contextlib.ExitStack() as stack:
        yield start


def said(machine, text="HERE"):
    return machine.wait(lambda: [line for line in machine.text.splitlines() if text in line])


def finish(*machines):
    for machine in machines:
        os.remove(machine.home / "hold")
    codes = [machine.job.wait(60) for machine in machines]
    wait_for("all processes to end", lambda: not any(descendants_of(str(machine.home)) for machine in machines))
    assert not [path for machine in machines for path in machine.home.rglob("*.key")]
    return codes
