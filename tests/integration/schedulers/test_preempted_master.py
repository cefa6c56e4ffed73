"""In a pod, SIGTERM to the master's command ends only that command. The hosts are commands on loopback."""

import json
import os
import re
import signal
import time

import pytest

from seamark._protocol.messages import ALL_RESTARTED
from seamarkd.cli.run.job_signals import KILL_AFTER
from seamarkd.common.worker_exits import longest_stop
from seamarkd.standalone import STOP_TIMEOUT
from support.host_commands import IN_POD, finish, hosts_of_a_job, said, unused_ports
from support.spot_machines import SCRIPT, result_in, saved_steps
from support.standalone import torchrun

pytestmark = [pytest.mark.waits, pytest.mark.timeout(900)]
WAITS = "for a new one"
SAVES_FIRST = "This host first saves its snapshots"
OTHER_SETTINGS = {"SEAMARK_SAVE_TIMEOUT": "3"}
SLOW_TO_END = """
import os, signal, time
signal.signal(signal.SIGTERM, lambda *_: print("ENDING", flush=True))
print("HERE", flush=True)
while os.path.exists(os.environ["NODE_HOLD"]):
    time.sleep(0.05)
"""
SLOW_STORAGE = """
import os, sys, threading, time
slow = os.path.join(os.environ["TMPDIR"], "slow")

def make_progress():
    while True:
        with open(os.devnull, "wb") as nowhere:
            nowhere.write(bytes(1 << 20))
        time.sleep(0.1)

if "seamark._storage.last_save" in sys.orig_argv and os.path.exists(slow):
    threading.Thread(target=make_progress, daemon=True).start()
    with open(slow, "ab", buffering=0) as seconds:
        while os.path.exists(slow):
            time.sleep(1)
            seconds.write(b".")
"""
"""A ``sitecustomize`` that keeps the emergency checkpoint writer busy while its machine has the file ``slow``."""


@pytest.fixture
def pod(tmp_path):
    with hosts_of_a_job(tmp_path, **IN_POD) as start:
        yield start


@pytest.fixture
def trainer(tmp_path, monkeypatch):
    """Starts a pod that trains. It writes no periodic checkpoints."""
    monkeypatch.setenv("EPOCHS", "20")
    with hosts_of_a_job(tmp_path, SCRIPT, **IN_POD) as start:
        yield lambda rank, *options, **env: start(rank, "--max-restarts=1", *options, every="never", **env)


def running(pod, *options, **env):
    master, other = pod(0, *options, **env), pod(1, *options, **env)
    said(master)
    said(other)
    return master, other


@pytest.mark.long
def test_no_step_is_lost_or_repeated_in_whatever_order_the_pods_end(trainer, tmp_path):
    master, other = trainer(0), trainer(1)
    master.train(5)
    master.preempt()
    done = master.steps()
    master = trainer(0)
    master.train(5)
    assert other.job.poll() is None

    # The whole job is deleted: while the other pod waits, with the master last, and at once.
    for order in ("master", "other", "both"):
        if order == "master":
            master.preempt()
            other.wait(lambda other=other: other.text.count(WAITS) == 2)
        elif order == "other":
            other.preempt()
        for each in (master, other):
            each.job.terminate()
        assert [each.job.wait(30) for each in (master, other)] == [143, 143]
        done += master.steps()
        assert saved_steps(str(tmp_path / "out"))[-1].step == done[-1]
        master, other = trainer(0), trainer(1)
        master.train(3)

    assert finish(master, other) == [0, 0]
    assert done + master.steps() == list(range(1, 601))
    assert result_in(master.text) == result_in(other.text) == result_in(torchrun(SCRIPT))


@pytest.fixture
def slow_survivor(tmp_path, monkeypatch):
    """Yields a function that starts a pod, a master, and another pod whose emergency checkpoint takes long."""
    monkeypatch.setenv("EPOCHS", "4")
    (site := tmp_path / "site").mkdir()
    (site / "sitecustomize.py").write_text(SLOW_STORAGE)
    with hosts_of_a_job(tmp_path, SCRIPT, PYTHONPATH=str(site), SEAMARK_SAVE_TIMEOUT="2", **IN_POD) as start:
        master = start(0, every="never")
        other = start(1, every="never")
        (other.home / "slow").touch()
        master.train(15)
        yield lambda rank, **env: start(rank, every="never", **env), master, other


@pytest.mark.parametrize("how", ["lost", pytest.param("preempted", marks=pytest.mark.long)])
def test_a_new_master_goes_on_from_memory_without_waiting_for_storage(slow_survivor, how):
    start, master, other = slow_survivor
    for _ in range(2):
        master.wait(lambda master=master: re.search(r"on another host\W+step", master.seamark("status")))
        if how == "lost":
            master.close()
        else:
            master.preempt()
        last = other.steps()[-1] if how == "lost" else master.steps()[-1]
        master = start(0)
        first = master.wait(master.steps)[0]
        assert first in (range(2, last + 2) if how == "lost" else [last + 1])
        master.train(15)
    (other.home / "slow").unlink()
    sources = [each["state_source"] for each in json.loads(master.seamark("why", "--json"))["outcomes"]]
    assert sources == ["other host"] * 2
    assert finish(master, other) == [0, 0]
    assert result_in(master.text) == result_in(torchrun(SCRIPT))
    assert "resumes: 2 identical" in master.text.splitlines()[-1]
    assert SAVES_FIRST not in other.text


@pytest.mark.long
def test_a_new_master_that_is_told_to_start_again_does_not_go_on_from_memory(trainer):
    master, other = trainer(0), trainer(1)
    master.train(15)
    master.close()
    master = trainer(0, "--from-scratch")
    assert master.wait(master.steps)[0] == 1
    assert other.job.poll() is None


@pytest.mark.long
def test_memory_is_not_used_after_another_job_has_gone_on_with_the_run(trainer):
    master, other = trainer(0), trainer(1)
    master.train(15)
    master.preempt()
    said(other, WAITS)
    port = unused_ports()
    elsewhere = [trainer(rank, SEAMARK_PORT=port) for rank in range(2)]
    elsewhere[0].train(15)
    for machine in elsewhere:
        machine.job.terminate()
    assert [machine.job.wait(90) for machine in elsewhere] == [143, 143]
    master = trainer(0)
    assert master.wait(master.steps)[0] == elsewhere[0].steps()[-1] + 1


@pytest.mark.long
@pytest.mark.parametrize("how", ["lost", "preempted"])
def test_a_host_whose_memory_is_refused_saves_for_as_long_as_it_makes_progress(slow_survivor, how):
    start, master, other = slow_survivor
    if how == "lost":
        master.close()
    else:
        master.preempt()
    master = start(0, **OTHER_SETTINGS)
    said(other, SAVES_FIRST)
    slow = other.home / "slow"
    seconds = slow.stat().st_size + STOP_TIMEOUT + longest_stop(other.env) + 5
    other.wait(lambda: slow.stat().st_size > seconds, 300)
    assert not master.steps()
    slow.unlink()
    assert master.wait(master.steps)[0] > 1
    assert finish(master, other) == [0, 0]
    assert result_in(master.text) == result_in(torchrun(SCRIPT))
    assert "don't share" not in master.text


@pytest.mark.long
@pytest.mark.parametrize(("number", "code"), [(signal.SIGTERM, 143), (signal.SIGINT, 130)])
def test_a_signal_limits_the_save_of_a_host_that_has_outlived_its_master(slow_survivor, number, code):
    start, master, other = slow_survivor
    master.close()
    master = start(0, **OTHER_SETTINGS)
    said(other, SAVES_FIRST)
    other.job.send_signal(number)
    assert other.job.wait(120) == code, other.text
    assert not master.steps()


@pytest.mark.long
def test_each_new_master_knows_all_restarts_of_the_run(trainer):
    """Each pod is replaced in turn, so that the history is passed on by hosts that have not seen it happen."""

    def kill_rank(machine):
        os.kill(int(re.findall(r"STEP \d+ of (\d+)", machine.text)[-1]), signal.SIGKILL)

    def resumed(count):
        for machine, times in zip((master, other), count, strict=True):
            machine.wait(lambda machine=machine, times=times: machine.text.count("  resumed from step") >= times)

    master, other = trainer(0), trainer(1)
    master.train(5)
    kill_rank(other)
    resumed((1, 1))
    master.preempt()
    master = trainer(0)
    resumed((1, 2))
    other.preempt()
    other = trainer(1)
    master.wait(lambda: master.text.count("  resumed from step") == 2)
    other.train(5)
    master.close()
    master = trainer(0)
    master.train(5)
    # The history has not used up the one restart of this master.
    kill_rank(master)
    master.wait(lambda: master.text.count("  resumed from step") == 2)
    assert finish(master, other) == [0, 0]

    assert result_in(master.text) == result_in(torchrun(SCRIPT))
    for machine in (master, other):
        assert ", 5 restarts" in machine.text.splitlines()[-1]
        assert "resumes: 5 identical" in machine.text.splitlines()[-1]
    assert master.text.count("  resumed from step") == 2
    records = json.loads(master.seamark("why", "--json"))
    assert [(one["number"], one["outcome"]) for one in records["outcomes"]] == [(n, ALL_RESTARTED) for n in range(1, 6)]
    assert all(one["step"] > 0 and one["pause"] > 0 for one in records["outcomes"])
    for options in ((), ("--checkpoint-dir", master.command[master.command.index("--checkpoint-dir") + 1])):
        shown = master.seamark("why", *options)
        print(shown)
        lines = re.findall(r"^#(\d) .*(SIGKILL|master was preempted|drains|got SIGTERM|master was lost)", shown, re.M)
        assert [number for number, _ in lines] == list("12345")
        assert (lines[1][1], lines[3][1]) == ("master was preempted", "master was lost")


@pytest.mark.long
@pytest.mark.parametrize(
    ("env", "waits"),
    [
        ({"SEAMARK_MASTER_SIGTERM": "stop"}, False),
        ({"SEAMARK_MASTER_SIGTERM": "leave"} | dict.fromkeys(IN_POD, ""), True),
    ],
)
def test_the_setting_of_the_master_decides_anywhere(pod, env, waits):
    master, other = pod(0, **env), pod(1)
    said(other)
    master.preempt()
    if waits:
        said(other, WAITS)
        other.job.terminate()
    assert other.job.wait(30) == 143
    assert (WAITS in other.text) is waits


def test_a_preemption_notice_ends_only_the_command_that_reads_it(pod, tmp_path):
    notices = [tmp_path / f"notice-{rank}" for rank in range(2)]
    master, other = (pod(rank, SEAMARK_AGENT_PREEMPTION_NOTICE=str(notices[rank])) for rank in range(2))
    said(other)
    notices[0].touch()
    assert master.job.wait(60) == 143
    said(other, WAITS)
    notices[1].touch()
    assert other.job.wait(30) == 143


@pytest.mark.parametrize("how", ["Ctrl-C on the master", "Ctrl-C on the other host", "cancel"])
def test_a_user_still_ends_all_commands(pod, how):
    master, other = running(pod, "--name=train")
    if how == "cancel":
        master.seamark("cancel", "train")
    else:
        (master if how.endswith("master") else other).job.send_signal(signal.SIGINT)
    assert [each.job.wait(60) for each in (master, other)] == [130, 130]
    assert WAITS not in other.text


@pytest.mark.long
@pytest.mark.parametrize("presses", [1, 2])
def test_ctrl_c_takes_only_one_host_out_of_an_elastic_job(tmp_path, presses):
    """Ranks that don't end at SIGTERM need the second press."""
    script = tmp_path / "slow.py"
    script.write_text(SLOW_TO_END)
    with hosts_of_a_job(tmp_path, script if presses == 2 else None, SEAMARK_SAVE_TIMEOUT="600") as start:
        master, other = running(start, "--preload=none", "--nnodes=1:2")
        other.job.send_signal(signal.SIGINT)
        said(other, "only this host leaves")
        if presses == 2:
            time.sleep(KILL_AFTER)
            other.job.send_signal(signal.SIGINT)
        assert other.job.wait(60) == 130, other.text
        master.wait(lambda: master.text.count("HERE") == 2)
        assert finish(master) == [0]


@pytest.mark.long
def test_a_master_that_was_elected_is_replaced_too(pod):
    c10d = ["--rdzv-backend=c10d", "--rdzv-endpoint=localhost"]
    master = pod(0, *c10d, "--verbose")
    said(master, "logs in")
    other = pod(0, *c10d)
    said(other)
    master.preempt()
    master = pod(0, *c10d)
    said(master)
    assert "on localhost leaves: the master was preempted" in master.seamark("why")
    assert finish(master, other) == [0, 0]
    assert all(", 1 restart" in each.text.splitlines()[-1] for each in (master, other))


@pytest.mark.long
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_a_signal_to_the_other_host_during_the_masters_stop_is_not_forgotten(tmp_path, number):
    script = tmp_path / "slow.py"
    script.write_text(SLOW_TO_END)
    with hosts_of_a_job(tmp_path, script, **IN_POD) as pod:
        master, other = running(pod, "--preload=none")
        master.job.terminate()
        said(other, "ENDING")
        other.job.send_signal(number)
        assert finish(master, other) == [143, 143]
        assert WAITS not in other.text


def test_ctrl_c_ends_the_wait(pod):
    master, other = running(pod)
    master.preempt()
    said(other, WAITS)
    other.job.send_signal(signal.SIGINT)
    assert other.job.wait(30) == 130
    assert "the master was preempted, and Ctrl-C has ended the wait" in other.text


def test_the_wait_has_a_limit(pod):
    master = pod(0, "--verbose")
    said(master, "logs in")
    other = pod(1, "--rdzv-conf=join_timeout=3")
    said(other)
    master.preempt()
    assert other.job.wait(60) == 2
    assert "no new one has appeared within 3 s: nothing answers" in other.text.splitlines()[-1]


def test_a_master_without_other_hosts_waits_for_nobody(pod):
    alone = pod(0, "--nnodes=1")
    said(alone)
    alone.preempt()
    elastic = pod(0, "--nnodes=1:2", "--rdzv-conf=last_call_timeout=0")
    said(elastic)
    elastic.preempt()
