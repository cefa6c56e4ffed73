"""Kills in the middle of a snapshot or of a share, on hosts with little memory, end with torchrun's weights."""

import contextlib
import os
import re
import signal
from collections import Counter

import pytest

from support.buckets import bucket, s3  # noqa: F401 - fixtures
from support.checkout import PROGRAMS
from support.spot_machines import HOSTS, Machine, job_of_two_hosts, result_in, saved_steps
from support.standalone import torchrun

SCRIPT = PROGRAMS / "own_loops/full_host.py"
REPLICATED, OWN = 25.2e6, 2e6
pytestmark = pytest.mark.timeout(600)


@pytest.fixture(scope="module")
def plain():
    return result_in(torchrun(SCRIPT, timeout=300))


@pytest.fixture
def marks(tmp_path, monkeypatch):
    (place := tmp_path / "marks").mkdir()
    monkeypatch.setenv("MARKS", str(place))
    return place


def set_room(monkeypatch, copies, ranks):
    monkeypatch.setenv("SEAMARK_SNAPSHOT_MEGABYTES", str(int(copies * (REPLICATED + ranks * OWN)) >> 20))


def stop_in(machine, marks, name):
    """Waits until a rank stands still in a copy or a write, and returns its pid."""
    (marks / name).touch()
    machine.wait((marks / "stands").exists)
    pid = int((marks / "stands").read_text())
    (marks / "stands").unlink()
    return pid


@contextlib.contextmanager
def two_hosts(location):
    job = job_of_two_hosts()
    with contextlib.ExitStack() as stack:
        pods = (job | {"PET_NODE_RANK": str(host)} for host in HOSTS)
        yield [stack.enter_context(Machine(location, script=(SCRIPT,), ranks=1, pod=pod)) for pod in pods]


def test_a_kill_in_the_only_buffer_resumes_from_the_checkpoint(tmp_path, marks, plain, monkeypatch):
    set_room(monkeypatch, 1.2, ranks=2)
    with Machine(location := str(tmp_path / "saves"), script=(SCRIPT,)) as machine:
        machine.wait(lambda: machine.steps() and saved_steps(location))
        pid = stop_in(machine, marks, "copy-1")
        newest = saved_steps(location)[-1]
        os.kill(pid, signal.SIGKILL)
        assert machine.finish() == plain
        assert f"resumed from step {newest.step};" in machine.text
        assert machine.text.count("after a failure during a snapshot") == 1
    assert newest.has_shares
    assert newest.size < 1.1 * (REPLICATED + 2 * OWN)


@pytest.mark.long
@pytest.mark.parametrize("copies", [0.5, 2.4], ids=["blocking", "in the background"])
def test_the_loss_of_all_hosts_in_each_ones_share_of_a_write(copies, tmp_path, marks, plain, monkeypatch):
    set_room(monkeypatch, copies, ranks=1)
    location, newest = str(tmp_path / "saves"), 0
    for host in HOSTS:
        with two_hosts(location) as (master, _):
            assert master.wait(master.steps)[0] >= newest
            master.wait(lambda newest=newest: any(saved.step > newest for saved in saved_steps(location)))
            stop_in(master, marks, f"write-{host}")
            newest = saved_steps(location)[-1].step
            assert ("SEAMARK_SNAPSHOT_MEGABYTES" in master.text) == (copies < 2)
    with two_hosts(location) as (master, other):
        (other.home / "hold").unlink()
        assert master.finish() == plain
        assert f"resumed from step {newest};" in master.text


@pytest.mark.long
@pytest.mark.parametrize("copies", [0.5, 2.2])
def test_the_ranks_of_a_host_download_each_chunk_once(copies, s3, bucket, marks, plain, monkeypatch):  # noqa: F811
    set_room(monkeypatch, copies, ranks=2)
    with Machine(bucket, script=(SCRIPT,)) as machine:
        machine.wait(lambda: machine.steps() and saved_steps(bucket))
    s3.requests.clear()
    with Machine(bucket, script=(SCRIPT,)) as machine:
        assert machine.wait(machine.steps)[0] > 0
        chunks = [path for method, path in s3.requests if method == "GET" and re.search(r"share.*/\d{6}$", path)]
        assert len(set(chunks)) >= 4
        # With room for a copy, the restore may interrupt a prefetch, and download its last chunks again.
        assert max(Counter(chunks).values()) <= (1 if copies < 1 else 2)
        heads = [path for method, path in s3.requests if method == "GET" and re.search(r"share.*(header|json)$", path)]
        assert len(set(heads)) >= 4
        assert max(Counter(heads).values()) <= 2, "once for the prefetch, and once for all ranks"
        assert machine.finish() == plain
