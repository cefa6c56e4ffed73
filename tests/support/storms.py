"""A scheduler that keeps the hosts of one job running, and causes their faults.

Each machine is a container with its own network, name, processes and disk. A replacement has a new address and an
empty disk, and the master's name follows it.
"""

import contextlib
import json
import re
import sched
import secrets
import shutil
import subprocess
import time
import uuid
from collections import Counter
from pathlib import Path

import psutil

from harness.network import DEVICE
from support.host_commands import IN_POD
from support.spot_machines import Machine
from support.standalone import SEAMARK

CONTAINER = ("unshare", "--uts", "--mount", "--pid", "--fork", "--mount-proc", "--kill-child", "sh", "-c")
BOOT = (
    'hostname "$1" && mount --bind "$2/hosts" /etc/hosts && '
    'echo "$3" > boot_id && mount --bind boot_id /proc/sys/kernel/random/boot_id && '
    'mkdir -p work && mount --bind work "$2/work" && cd "$2/work" && shift 3 && exec "$@"'
)
MASTER = 0
FIRST_ADDRESS = 100
"""All addresses have the same length, so the master's line of /etc/hosts can be overwritten in place."""
PATIENCE = 300.0
MARK = re.compile(r"(SETUP|STEP|ENDING) ?(\d*) of (\d+)")
"""A line of the script: where a rank is, and its process."""


class Instance(Machine):
    """One machine, whose command is the first process of its container.

    Attributes:
        host: its node rank.
        rank_pids: the process IDs that its ranks have had in the container.
        counts: how many marks of each kind its ranks have printed.
        last_mark: the kind of the latest one.
        remains: where its logs and its disk, ``work``, are after its end.
        is_leaving: whether its replacement is ordered.
        has_ended: whether its command has exited, and does not start again.
    """

    def __init__(self, host, name, link, place, location, **options):
        prefix = [*link.prefix, *CONTAINER, BOOT, "-", name, place, str(uuid.uuid4())]
        super().__init__(location, prefix=prefix, every=None, **options)
        self.host = host
        self.name = name
        self.link = link
        self.remains = place / "machines" / name
        self.is_leaving = False
        self.rank_pids = set()
        self.counts = Counter()
        self.last_mark = ""
        self.has_ended = False
        self._terminal = self.enter_context((self.home / "terminal").open("rb"))
        self._unread = b""

    def new_lines(self):
        *lines, self._unread = (self._unread + self._terminal.read()).split(b"\n")
        return [line.decode(errors="replace") for line in lines]

    def processes(self):
        """The processes of the container, beginning with the command."""
        with contextlib.suppress(psutil.NoSuchProcess):
            return psutil.Process(self.job.pid).children(recursive=True) if self.job.poll() is None else []
        return []

    def ranks(self):
        return [process for process in self.processes() if _inner_pid(process) in self.rank_pids]

    def why(self):
        """The records of ``seamark why``, or None if the command fails."""
        inside = ["nsenter", "--all", f"--target={self.processes()[0].pid}"] if self.processes() else []
        done = subprocess.run([*inside, *SEAMARK, "why", "--json"], env=self.env, capture_output=True, timeout=60)
        return None if done.returncode else json.loads(done.stdout)

    def _vanish(self):
        if command := self.processes()[:1]:
            # The kernel ends the other processes of the container before it reports the command's end.
            _each(psutil.Process.kill, command)
        else:
            self.job.kill()
        self.job.wait()
        shutil.copytree(self.home, self.remains, symlinks=True, copy_function=_copy_regular_file)


def _copy_regular_file(source, target):
    if Path(source).is_file():
        shutil.copy(source, target)


def _inner_pid(process):
    with contextlib.suppress(OSError):
        return re.search(r"NSpid:.*\s(\d+)\n", Path(f"/proc/{process.pid}/status").read_text())[1]
    return None


def _each(action, processes):
    for process in processes:
        with contextlib.suppress(psutil.NoSuchProcess):
            action(process)


class Fleet(contextlib.ExitStack):
    """The machines of a job. Faults and replacements take their course while `wait` runs.

    ``place/story`` gets all terminals and events, in their order.

    Attributes:
        machines: by node rank, the newest ones that exist.
        last_step: the step that a rank of the master has printed last.
        repeated: for each restart that has come to a step, how many finished steps it has gone back.
    """

    def __init__(self, place, network, location, script, *, hosts, ranks, in_pods):
        super().__init__()
        self.hosts = hosts
        self.machines = {}
        self.last_step = 0
        self.repeated = []
        self._place = place
        self._network = network
        self._location = location
        self._options = {"script": script, "ranks": ranks}
        self._variables = {"PET_NNODES": str(hosts), "PET_MASTER_ADDR": "master", "NODE_PACE": str(place)}
        self._variables |= {"SEAMARK_SECRET": secrets.token_hex(32)}
        self._variables |= IN_POD if in_pods else dict.fromkeys(IN_POD, "")
        self._timers = sched.scheduler()
        self._began = time.monotonic()
        self._booted = 0
        self._running = []
        self._dead_links = []
        self._is_restarting = False
        self._story = self.enter_context((place / "story").open("w", buffering=1))
        (place / "work").mkdir()
        (place / "hosts").write_text(f"10.99.0.{FIRST_ADDRESS} master\n127.0.0.1 localhost\n")

    def tell(self, text):
        line = f"{time.monotonic() - self._began:6.1f} {text}"
        print(line)
        print(line, file=self._story)

    def boot(self, host):
        address = f"10.99.0.{FIRST_ADDRESS + self._booted}"
        name = f"host{host}-{self._booted}"
        self._booted += 1
        with (self._place / "hosts").open("r+") as names:
            if host == MASTER:
                names.write(address)
            names.seek(0, 2)
            names.write(f"{address} {name}\n")
        pod = self._variables | {"PET_NODE_RANK": str(host)}
        link = self._network.create(address)
        # The router is a Python thread, whose time goes by the number of packets.
        subprocess.run([*link.prefix, "ip", "link", "set", DEVICE, "mtu", "60000"], check=True)
        self._network.cut(link, self._dead_links)
        machine = Instance(host, name, link, self._place, self._location, pod=pod, **self._options)
        self.machines[host] = self.enter_context(machine)
        self._running.append(machine)
        self.tell(f"== {name} boots")

    def wait(self, what, condition):
        deadline = time.monotonic() + PATIENCE
        while True:
            self._timers.run(blocking=False)
            for machine in self._running:
                self._watch(machine)
            if condition():
                return
            assert time.monotonic() < deadline, f"{what}: not within {PATIENCE:g} s"
            time.sleep(0.05)

    def pass_time(self, seconds):
        end = time.monotonic() + seconds
        self.wait("a pause", lambda: time.monotonic() >= end)

    def is_calm(self):
        """Whether all faults have taken their course."""
        return self._timers.empty()

    def has_trained(self):
        """Whether the ranks of all hosts are past their loop."""
        return [machine.last_mark for machine in self.machines.values()] == ["ENDING"] * self.hosts

    def count_marks(self):
        """Returns a function that tells how many marks of a kind each machine has printed from now on."""
        before = {machine: machine.counts.copy() for machine in self.machines.values()}

        def counts(kind):
            return [each.counts[kind] - before.get(each, Counter())[kind] for each in self.machines.values()]

        return counts

    def kill(self, machine, fault):
        """Kills one rank."""
        _each(psutil.Process.kill, machine.ranks()[-1:])

    def loss(self, machine, fault):
        """The machine vanishes without a last packet."""
        self._end(machine)
        self._replace(machine, fault.replaced_after)

    def preemption(self, machine, fault):
        """The command gets SIGTERM, and the machine vanishes at the end of the notice."""
        self._give_notice(machine, machine.processes()[:1], fault)

    def shutdown(self, machine, fault):
        """A preemption in which every process gets SIGTERM."""
        self._give_notice(machine, machine.processes(), fault)

    def freeze(self, machine, fault):
        """The command, which has the agent, stands still. Its ranks run on."""
        command = machine.processes()[:1]
        _each(psutil.Process.suspend, command)
        self._later(fault.seconds, f"{machine.name} thaws", _each, psutil.Process.resume, command)

    def cut(self, machine, fault):
        """The machine's link is down for a while."""
        self._network.cut(machine.link)
        self._later(fault.seconds, "the links are up", self._mend)

    def _mend(self):
        self._network.mend()
        for link in self._dead_links:
            self._network.cut(link)

    def _later(self, seconds, text, action, *arguments):
        def act():
            self.tell(f"== {text}")
            action(*arguments)

        self._timers.enter(seconds, 0, act)

    def _give_notice(self, machine, processes, fault):
        _each(psutil.Process.terminate, processes)
        self._later(fault.seconds, f"the notice of {machine.name} ends", self._end, machine)
        self._replace(machine, fault.replaced_after)

    def _replace(self, machine, seconds):
        """Orders a new machine. As in Kubernetes, it may boot while the old one still has its notice."""
        if not machine.is_leaving:
            machine.is_leaving = True
            self._timers.enter(seconds, 0, self.boot, (machine.host,))

    def _end(self, machine):
        if machine not in self._running:
            return
        # To destroy the link would stop the router for seconds on a busy machine.
        self._dead_links.append(machine.link)
        self._network.cut(machine.link)
        _each(psutil.Process.kill, machine.processes())
        self._read(machine)
        self._running.remove(machine)
        if self.machines.get(machine.host) is machine:
            del self.machines[machine.host]

    def _watch(self, machine):
        code = machine.job.poll()
        self._read(machine)
        if code is None or machine.has_ended:
            return
        self.tell(f"== the command of {machine.name} exits with {code}")
        assert code in (0, 143), f"the command of {machine.name} has exited with {code}"
        machine.has_ended = code == 0 or machine.is_leaving
        if not machine.has_ended:
            machine.rank_pids.clear()
            machine.start()

    def _read(self, machine):
        for line in machine.new_lines():
            if not (mark := MARK.fullmatch(line)):
                self.tell(f"{machine.name}: {line}")
                continue
            kind, step, pid = mark.groups()
            machine.counts[kind] += 1
            machine.rank_pids.add(pid)
            machine.last_mark = kind
            if kind != "STEP":
                self.tell(f"{machine.name}: {line}")
            if machine.host != MASTER:
                continue
            self._is_restarting |= kind == "SETUP"
            if kind == "STEP":
                self._note_step(int(step))

    def _note_step(self, step):
        if self._is_restarting and self.last_step:
            self.repeated.append(self.last_step + 1 - step)
            self.tell(f"== step {step} follows step {self.last_step}")
        self._is_restarting = False
        self.last_step = step
