"""A pretrained model is fine-tuned on two hosts, and something fails every few minutes.

The hosts have room for 2.2 copies of the state, and otherwise the default settings.
The test's directory keeps the terminals, the logs, ``events.jsonl``, ``samples.jsonl`` and the compared files.
"""

import contextlib
import hashlib
import json
import os
import random
import re
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import time
import zipfile
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import boto3
import psutil
import pytest
import torch
from torch.utils._pytree import tree_map_only

from recipes.trees import tree_of
from seamark._auto.sync.choice import lists_to_try
from seamark._auto.sync.lists import Shelf
from seamark._auto.sync.saved_states import complete_moments
from seamark._objects.chunks import DamagedObject
from seamark._storage.catalog import trainings_in
from support.checkout import PROGRAMS
from support.machines import can_have_machines
from support.proofs import SEED
from support.requirements import require
from support.spot_machines import HOSTS, Machine, as_host, job_of_two_hosts, run_under_torchrun, vanish
from support.standalone import SEAMARK, descendants_of

MODEL = "sentence-transformers/all-MiniLM-L6-v2"
SECONDS = 3600
STEPS = 750
PAUSE = 4
SCRIPT = (PROGRAMS / "unchanged/fine_tuning.py", f"--model={MODEL}", f"--steps={STEPS}", f"--pause={PAUSE}")
MASTER, OTHER = HOSTS
MB = 1e6
STATE = 4 * (22_714_000 + 2 * 3_697_500)
"""The bytes of the model's weights, and of Adam's two moments for those that are trained."""
ROOM = 2.2 * STATE
SLACK = {"daemons MB": 10, "processes MB": 100, "memfd MB": 10, "descriptors": 4, "bucket MB": 100, "objects": 40}
"""How far a figure's median in the last third may exceed its highest level in the first half."""
# Two of these processes start only with a rank's first checkpoint.
SLACK |= {"uploads' processes MB": 150, "uploads' descriptors": 36}


def schedule(rng):
    """The master lives through all failures of a first period, and the other host through those of a second."""
    first = [(kind, rng.choice(HOSTS)) for kind in ("kill", "long_silence")]
    first += [("bucket_outage", None), ("loss", OTHER)]
    second = [("loss", MASTER)]
    first += [(kind, host) for kind in ("kill", "short_silence") for host in HOSTS]
    first += [("long_silence", 1 - first[1][1]), ("preemption", OTHER), ("loss", OTHER)]
    second += [("loss", MASTER), ("bucket_outage", None), *2 * [("kill", host) for host in HOSTS]]
    rng.shuffle(first)
    rng.shuffle(second)
    # A preemption leaves a checkpoint. Before the first one, a lost machine would take its files with it.
    return [("preemption", OTHER), *first, ("preemption", MASTER), *second]


def usage_of(machine):
    """The private memory and the descriptors of each process, and the bytes in their memfds."""
    processes, memfds = {}, {}
    for process in descendants_of(str(machine.home)):
        with contextlib.suppress(psutil.Error, OSError):
            memory, files = process.memory_info(), list(Path(f"/proc/{process.pid}/fd").iterdir())
            processes[process.pid] = (memory.rss - memory.shared, len(files), " ".join(process.cmdline()).strip())
            for file in files:
                with contextlib.suppress(OSError):
                    if str(file.readlink()).startswith("/memfd:"):
                        memfds[file.stat().st_ino] = 512 * file.stat().st_blocks
    return {"command": machine.job.pid, "processes": processes, "memfd": sum(memfds.values())}


def has_stored_outputs(bucket, host):
    with contextlib.suppress(DamagedObject, FileNotFoundError):
        (training,) = trainings_in(bucket)
        shelf = Shelf(os.path.dirname(training), host)
        return bool(lists_to_try(shelf.names(), complete_moments([training])))
    return False


class Cloud(contextlib.ExitStack):
    """Keeps two machines running, causes their failures, and takes samples whenever it waits."""

    def __init__(self, place, s3, bucket):
        super().__init__()
        self.place, self.s3, self.bucket, self.job = place, s3, bucket, job_of_two_hosts()
        self.store = boto3.Session().resource("s3", endpoint_url=f"http://127.0.0.1:{s3.target}").Bucket("bucket")
        self.machines, self.began, self.sampled, self.failures, self.is_calm = {}, time.monotonic(), 0, 0, False

    def now(self):
        return time.monotonic() - self.began

    def record(self, name, **fields):
        with (self.place / f"{name}.jsonl").open("a") as file:
            print(json.dumps({"time": round(self.now()), "failures": self.failures, **fields}), file=file)

    def wait(self, condition):
        deadline = self.now() + 900
        while not condition():
            assert self.now() < deadline, f"the job is stuck after failure {self.failures}"
            assert {machine.job.poll() for machine in self.machines.values()} <= {None, 0, 143}
            if self.now() > self.sampled + 4:
                self.sampled, hosts = self.now(), [usage_of(self.machines[host]) for host in HOSTS]
                objects = {each.key: each.size for each in self.store.objects.all()}
                self.record("samples", is_calm=self.is_calm, hosts=hosts, objects=objects)
            time.sleep(0.25)

    def wait_until(self, moment):
        self.wait(lambda: self.now() >= moment)

    def train(self, count):
        goals = [(machine, len(machine.steps()) + count) for machine in self.machines.values()]
        self.wait(lambda: all(len(machine.steps()) >= goal for machine, goal in goals))

    def boot(self, host):
        machine = Machine(self.bucket, script=SCRIPT, every=None, **as_host(host, self.job, self.place))
        self.machines[host] = self.enter_context(machine)
        machine.callback(condense, machine.home, self.place / f"machines/{self.failures:02}-{host}")
        machine.callback(vanish, str(machine.home))

    def kill(self, host):
        os.kill(int(re.findall(r"STEP \d+ of (\d+)", self.machines[host].text)[-1]), signal.SIGKILL)

    def loss(self, host):
        # A preemption may have left too little time for the files. Then only the next checkpoint has them.
        self.wait(lambda: has_stored_outputs(self.bucket, host))
        self.train(3)
        self.replace(host)

    def replace(self, host):
        self.machines[host].close()
        self.boot(host)

    def preemption(self, host):
        self.machines[host].job.terminate()
        # The master takes the whole job with it.
        ending = [self.machines[each].job for each in {host, OTHER}]
        self.wait(lambda: all(job.poll() == 143 for job in ending))
        self.replace(host)
        if host == MASTER:
            self.machines[OTHER].start()

    def short_silence(self, host, seconds=15):
        processes = descendants_of(str(self.machines[host].home))
        for action, pause in ((psutil.Process.suspend, seconds), (psutil.Process.resume, 0)):
            for process in processes:
                with contextlib.suppress(psutil.NoSuchProcess):
                    action(process)
            self.wait_until(self.now() + pause)

    def long_silence(self, host):
        """Lasts longer than a job waits for a host."""
        self.short_silence(host, 45)

    def bucket_outage(self, _):
        """It begins amid a checkpoint, and lasts longer than a request is retried."""
        self.s3.requests = []
        self.wait(lambda: any(re.search("/(data|chunks)/", path) for _, path in self.s3.requests))
        self.s3.fault = lambda *_: 503
        self.wait_until(self.now() + 130)
        self.s3.fault = lambda *_: None


def condense(source, target):
    """Copies a directory, with checksums in place of the large tensors."""

    def checksum(data):
        return hashlib.sha256(data).hexdigest()

    def copy(old, new):
        if old.endswith((".safetensors", "tokenizer.json")):
            Path(new).write_text(json.dumps(checksum(Path(old).read_bytes())))
        elif old.endswith("optimizer.pt") and zipfile.is_zipfile(old):
            torch.save(tree_map_only(torch.Tensor, lambda each: checksum(each.numpy()), torch.load(old)), new)
        elif Path(old).is_file():
            shutil.copy(old, new)

    shutil.copytree(source, target, symlinks=True, copy_function=copy)


def run_reference(place):
    with tempfile.TemporaryDirectory() as large:
        run_under_torchrun(Path(large), *SCRIPT)
        condense(large, place)


def levels_in(place):
    """For the bucket and for each host's longest-lived command, each figure's level after each failure."""
    samples = [each for each in map(json.loads, (place / "samples.jsonl").read_text().splitlines()) if each["is_calm"]]
    series = {}

    def add(owner, sample, figures):
        for name, value in figures.items():
            series.setdefault((owner, name), {}).setdefault(sample["failures"], []).append(value)

    for host in HOSTS:
        command = statistics.mode({each["failures"]: each["hosts"][host]["command"] for each in samples}.values())
        life = [(each, each["hosts"][host]) for each in samples if each["hosts"][host]["command"] == command]
        daemons = set.intersection(*(set(usage["processes"]) for _, usage in life))
        for sample, usage in life:
            figures = Counter({"memfd MB": usage["memfd"] / MB})
            for memory, files, words in usage["processes"].values():
                kind = "uploads' " * words.endswith((".courier", ".transfers"))
                figures.update({f"{kind}processes MB": memory / MB, f"{kind}descriptors": files})
            figures["daemons MB"] = sum(usage["processes"][pid][0] for pid in daemons) / MB
            add(f"host {host}", sample, figures)
    for sample in samples:
        add("bucket", sample, {"bucket MB": sum(sample["objects"].values()) / MB, "objects": len(sample["objects"])})
    return {key: [round(statistics.median(each)) for each in periods.values()] for key, periods in series.items()}


@pytest.fixture
def pretrained(tmp_path, monkeypatch):
    """All machines have the model in their image."""
    monkeypatch.setenv("HF_HOME", str(tmp_path / "hub"))
    files = ["config.json", "model.safetensors", "tokenizer.json", "tokenizer_config.json"]
    code = f"import huggingface_hub as hub; [hub.hf_hub_download({MODEL!r}, name) for name in {files}]"
    require(subprocess.run([sys.executable, "-c", code]).returncode == 0, f"{MODEL} can't be downloaded")
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    yield
    shutil.rmtree(tmp_path / "hub")


@pytest.mark.long
@pytest.mark.alone  # On a crowded machine, a preempted host runs out of its time to save, and loses its files.
@pytest.mark.timeout(SECONDS + 3600)
@pytest.mark.usefixtures("pretrained")
def test_it_ends_with_the_files_of_torchrun_and_nothing_grows(s3, bucket, tmp_path, monkeypatch):
    require(not (why := can_have_machines()), why)
    for name in [name for name in os.environ if name.startswith("SEAMARK_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("SEAMARK_SNAPSHOT_MEGABYTES", str(int(ROOM / 2**20)))
    failures = schedule(rng := random.Random(SEED))
    with ThreadPoolExecutor() as thread, Cloud(tmp_path, s3, bucket) as cloud:
        reference = thread.submit(run_reference, tmp_path / "torchrun")
        for host in HOSTS:
            cloud.boot(host)
        for number, (kind, host) in enumerate([*failures, (None, None)], 1):
            cloud.train(3)
            cloud.is_calm = True
            cloud.train(5)
            cloud.wait_until(SECONDS * (number + rng.uniform(-0.25, 0.25)) / (len(failures) + 1) if kind else SECONDS)
            cloud.failures, cloud.is_calm = number, False
            cloud.record("events", kind=kind, host=host, step=cloud.machines[MASTER].steps()[-1])
            if kind:
                getattr(cloud, kind)(host)
        for machine in cloud.machines.values():
            (machine.home / "hold").unlink()
        cloud.wait(lambda: all(machine.job.poll() == 0 for machine in cloud.machines.values()))

    with tempfile.TemporaryDirectory() as large:
        download = [*SEAMARK, "checkpoints", "download", bucket, f"{large}/work"]
        subprocess.run(download, env=os.environ | {"XDG_STATE_HOME": large}, check=True)
        condense(large, tmp_path / "downloaded")
    reference.result()
    check_growth(tmp_path)
    check_files(tmp_path)


def check_files(place):
    wanted = [tree_of(place / f"torchrun/{host}") for host in HOSTS]
    assert {"final/model.safetensors", "out/runs/TIME", "out/losses.jsonl"} <= wanted[MASTER].keys()
    for host in HOSTS:
        assert tree_of(max(place.glob(f"machines/*-{host}"))) == wanted[host]
    stored = tree_of(place / "downloaded")
    assert {path: stored.get(path) for path in wanted[MASTER]} == wanted[MASTER]
    terminals = "".join(path.read_text() for path in place.glob("machines/*/terminal"))
    assert ": identical" in terminals
    assert not re.findall(r".*(?:run differs|losses within|Not restored|lines twice).*", terminals)
    assert "is attached to" not in (place / f"machines/01-{OTHER}/terminal").read_text(), "a note from before it joined"


def check_growth(place):
    grown = []
    for (owner, name), levels in levels_in(place).items():
        print(f"{owner}, {name}: {levels}")
        if name == "memfd MB":
            assert 2 * STATE / MB <= max(levels) <= ROOM / MB, "the host should hold two copies, and no more"
        assert len(levels) >= 8
        early, late = levels[: len(levels) // 2], levels[-(len(levels) // 3) :]
        if statistics.median(late) > max(early) + SLACK[name]:
            grown.append((owner, name, levels))
    assert not grown
