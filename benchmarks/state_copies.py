"""How many copies of a DDP job's state are held, stored, downloaded and sent to a new host, beside DCP.

\b
Examples:
  python benchmarks/state_copies.py                              a state of 50 MB
  python benchmarks/state_copies.py --large --json large.json    500 MB, with a result file
"""

from __future__ import annotations

import contextlib
import json
import math
import os
import re
import secrets
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import click
from rich.table import Table

from harness.command import BenchmarkRun, json_option, work_dir_option, work_directory
from harness.relay import Relay
from harness.systems import TRAINING
from harness.traffic import Traffic

sys.path.append(str(Path(__file__).resolve().parents[1] / "tests"))
from support.buckets import seaweedfs
from support.container import memfd_bytes
from support.spot_machines import job_of_two_hosts, saved_steps, vanish
from support.standalone import SEAMARK, descendants_of

RANKS = 8
LAYOUTS = {"1 x 8": 1, "2 x 4": 2}
"""The number of hosts."""
MEGABYTES = 48
ROOM = 2.2
ROOM_SETTING = "SEAMARK_SNAPSHOT_MEGABYTES"
SAVE_EVERY = 6
DEADLINE = 600
ENVIRONMENT = {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}


class Row(NamedTuple):
    """The bytes of one system in one layout. ``sent`` is None where it does not apply."""

    system: str
    layout: str
    held: int
    stored: int
    downloaded: int
    sent: int | None = None
    protection: str = ""


class Host:
    """One command on an empty machine, which reaches the bucket through a relay of its own."""

    def __init__(self, place: Path, command: list[str], variables: dict[str, str], bucket_port: int) -> None:
        self._home = Path(tempfile.mkdtemp(prefix="h", dir=place))
        self.relay = Relay(("127.0.0.1", bucket_port))
        env = os.environ | ENVIRONMENT | variables
        env |= dict.fromkeys(["XDG_RUNTIME_DIR", "XDG_STATE_HOME", "TMPDIR"], str(self._home))
        env["AWS_ENDPOINT_URL"] = f"http://127.0.0.1:{self.relay.server_address[1]}"
        with (self._home / "terminal").open("w") as log:
            self.process = subprocess.Popen(command, cwd=place / "work", env=env, stdout=log, stderr=log)

    @property
    def text(self) -> str:
        return (self._home / "terminal").read_text()

    def pids(self) -> list[int]:
        return [process.pid for process in descendants_of(str(self._home))]

    def steps(self) -> dict[int, list[int]]:
        """The steps of each process that has been a rank."""
        steps: dict[int, list[int]] = {}
        for step, pid in re.findall(r"STEP (\d+) pid (\d+)\n", self.text):
            steps.setdefault(int(pid), []).append(int(step))
        return steps

    def vanish(self) -> None:
        vanish(str(self._home))
        self.process.wait()
        self.relay.shutdown()
        self.relay.server_close()


class Job(contextlib.ExitStack):
    """The hosts of one job. Leaving the block is the loss of all of them."""

    def __init__(self, place: Path, url: str, hosts: int, megabytes: int, state: int, bucket_port: int) -> None:
        super().__init__()
        self._place = place
        self._url = url
        self._state = state
        self._bucket_port = bucket_port
        self._ranks = RANKS // hosts
        self._command = [*SEAMARK, "run", "--auto-resume", f"--nproc-per-node={self._ranks}", "--checkpoint-dir", url]
        self._command += [str(TRAINING / "train_replicated.py"), str(megabytes)]
        self._variables = job_of_two_hosts() if hosts > 1 else {"PET_STANDALONE": "1"}
        self._variables[ROOM_SETTING] = str(math.ceil(ROOM * state / (1 << 20)))
        self._variables["SEAMARK_SAVE_EVERY"] = str(SAVE_EVERY * megabytes // MEGABYTES)
        self.hosts = [self._start(number) for number in range(hosts)]

    def _start(self, number: int) -> Host:
        of_host = {"PET_NODE_RANK": str(number)} if self._ranks < RANKS else {}
        host = Host(self._place, self._command, self._variables | of_host, self._bucket_port)
        self.callback(host.vanish)
        return host

    def _wait(self, what: str, condition: Callable[[], object], pause: float = 0.2) -> None:
        end = time.monotonic() + DEADLINE
        while not condition():
            if time.monotonic() > end or any(host.process.poll() is not None for host in self.hosts):
                said = "".join(re.sub(r".*(STEP|SOCKETS) .*\n", "", host.text) for host in self.hosts)
                raise click.ClickException(f"{what} has not come:\n{said[-4000:]}")
            time.sleep(pause)

    def _train(self, count: int) -> None:
        """Waits for so many further steps."""
        wanted = self.hosts[0].text.count("STEP") + count * self._ranks
        self._wait("a step", lambda: self.hosts[0].text.count("STEP") >= wanted)

    def first_checkpoint(self) -> tuple[int, int]:
        """Waits for a periodic checkpoint, and returns the most bytes in a host's memory and the stored bytes."""
        held = []
        steps = []

        def is_saved() -> bool:
            held.extend(memfd_bytes(host.pids()) for host in self.hosts)
            steps.extend(saved.step for saved in saved_steps(self._url))
            return bool(steps)

        self._wait("a checkpoint", is_saved, pause=0.5)
        stored = stored_bytes(self._url, min(steps))
        self._train(3)
        held.extend(memfd_bytes(host.pids()) for host in self.hosts)
        return max(held), stored

    def kill_rank(self) -> bool:
        """Kills a rank, and returns whether the job resumes from memory."""
        host = self.hosts[-1]
        earlier = host.steps()
        downloaded = self._downloaded()
        os.kill(max(earlier), signal.SIGKILL)
        self._wait("the restart", lambda: len(host.steps()) >= len(earlier) + self._ranks)
        first = min(steps[0] for pid, steps in host.steps().items() if pid not in earlier)
        return self._is_from_memory(first, self._downloaded() - downloaded)

    def replace_host(self) -> tuple[int, bool]:
        """Replaces the last host, and returns the bytes that the new one gets and whether they come from memory."""
        self._train(5)
        self.hosts.pop().vanish()
        downloaded = self._downloaded()
        host = self._start(len(self.hosts))
        self.hosts.append(host)
        traffic = Traffic()

        def has_stepped() -> bool:
            is_done = bool(host.steps())
            traffic.sample(host.pids())
            return is_done

        self._wait("the new host's first step", has_stepped, pause=0.05)
        of_script = re.findall(r"socket:\[\d+\]", host.text)
        sent = traffic.received(but_sockets=of_script, but_port=host.relay.server_address[1]) + host.relay.received
        first = min(steps[0] for steps in host.steps().values())
        return sent, self._is_from_memory(first, self._downloaded() - downloaded)

    def resume(self) -> int:
        """Waits for the first step, and returns the most bytes that a host has downloaded."""
        self._wait("the resume", lambda: all(len(host.steps()) >= self._ranks for host in self.hosts))
        if any(steps[0] == 0 for steps in self.hosts[0].steps().values()):
            raise click.ClickException("the job has not resumed from the bucket")
        return max(host.relay.received for host in self.hosts)

    def _downloaded(self) -> int:
        return sum(host.relay.received for host in self.hosts)

    def _is_from_memory(self, first_step: int, downloaded: int) -> bool:
        # Each restart reads the bucket's listings and small records.
        return first_step > 0 and downloaded < 0.1 * self._state


def stored_bytes(url: str, step: int) -> int:
    """The bytes below this URL, without those of the checkpoints after this step."""
    import boto3

    bucket, _, folder = url.removeprefix("s3://").partition("/")
    objects = boto3.Session().resource("s3").Bucket(bucket).objects.filter(Prefix=f"{folder}/")
    return sum(each.size for each in objects if all(int(at) <= step for at in re.findall(r"step_(\d+)", each.key)))


def measure_seamark(home: Path, layout: str, megabytes: int, state: int, bucket_port: int) -> Row:
    """Runs a job through a checkpoint, a killed rank, a replaced host, and the loss of all hosts."""
    url = f"s3://bucket/{secrets.token_hex(8)}"
    arguments = home, url, LAYOUTS[layout], megabytes, state, bucket_port
    lacks = []
    sent = None
    with Job(*arguments) as job:
        held, stored = job.first_checkpoint()
        if not job.kill_rank():
            lacks.append("a killed rank")
        if LAYOUTS[layout] > 1:
            sent, is_from_memory = job.replace_host()
            if not is_from_memory:
                lacks.append("a replaced host")
        if any(ROOM_SETTING in host.text for host in job.hosts):
            lacks.append("a note")
    with Job(*arguments) as job:
        downloaded = job.resume()
    return Row("Seamark", layout, held, stored, downloaded, sent, f"no: {', '.join(lacks)}" if lacks else "yes")


def measure_dcp(home: Path, megabytes: int) -> tuple[int, list[Row]]:
    """The bytes of the state, and DCP's rows. DCP does not know about hosts, so one run serves all layouts."""
    directory = home / "dcp"
    directory.mkdir()
    command = [sys.executable, str(TRAINING / "replicated_dcp.py"), str(megabytes), str(RANKS), str(directory)]
    subprocess.run(command, env=os.environ | ENVIRONMENT, check=True)
    ranks = [json.loads((directory / f"{rank}.json").read_text()) for rank in range(RANKS)]
    stored = sum(path.stat().st_size for path in (directory / "checkpoint").iterdir())

    def most_of_host(name: str, hosts: int) -> int:
        size = RANKS // hosts
        return max(sum(rank[name] for rank in ranks[first : first + size]) for first in range(0, RANKS, size))

    rows = [
        Row("DCP", layout, most_of_host("staged", hosts), stored, most_of_host("read", hosts))
        for layout, hosts in LAYOUTS.items()
    ]
    return ranks[0]["state"], rows


def table_of(rows: list[Row], state: int) -> Table:
    """All figures, in copies of the state."""
    headings = ("hosts x ranks", "", "held", "stored", "downloaded", "sent", "full protection")
    table = Table(*headings, title=f"Copies of a state of {state / 1e6:.0f} MB")
    for row in sorted(rows, key=lambda row: (row.layout, row.system == "DCP")):
        sizes = (row.held, row.stored, row.downloaded, row.sent)
        cells = ("" if size is None else f"{size / state:.2f}" for size in sizes)
        table.add_row(row.layout, row.system, *cells, row.protection)
    return table


@click.command(help=__doc__)
@click.option("--large", is_flag=True, help="Take a state of ten times the size.")
@json_option
@work_dir_option
def main(large: bool, json_path: Path | None, work_dir: Path | None) -> None:
    """Measures, prints, and writes the result file."""
    if not shutil.which("weed") or not shutil.which("ss"):
        raise click.UsageError("this needs `ss` of iproute2, and SeaweedFS: scripts/provision.sh seaweedfs -- COMMAND")
    run = BenchmarkRun("state_copies", 0, json_path)
    megabytes = 10 * MEGABYTES if large else MEGABYTES
    state = 0
    rows: list[Row] = []
    with run.measuring(), work_directory(work_dir) as home, seaweedfs() as bucket_port:
        (home / "work").mkdir()
        state, rows = measure_dcp(home, megabytes)
        run.note("DCP is measured")
        for layout in LAYOUTS:
            rows.append(measure_seamark(home, layout, megabytes, state, bucket_port))
            run.note(f"Seamark is measured on {layout}")
    run.finish(table_of(rows, state), {"state": state, "rows": [row._asdict() for row in rows]})


if __name__ == "__main__":
    main()
