"""Commands that are started on each host of a job: the first submits it, and the others follow it to its result."""

from __future__ import annotations

from typing import Any

import pytest

from seamark._protocol.messages import JobStatus, NodeHello, Refused, StopJob, SubmitJob
from seamarkd.common.effects import Send
from seamarkd.common.jobs import LATE
from seamarkd.coordinator.core import Coordinator
from seamarkd.coordinator.handlers.user_requests import SCRIPT, difference
from seamarkd.coordinator.model.jobs.record import record
from support.job_specs import job_spec


class Hosts:
    """A coordinator without room for the job, which waits until it is stopped."""

    def __init__(self) -> None:
        self.core = Coordinator(1)
        self.core.handle(0.0, b"node", NodeHello("n0", "i", "ipc:///a", 8))
        self.commands = 0

    def run(self, host: str, now: float = 0.0, **changes: Any) -> JobStatus | Refused:
        """The coordinator's answer to a command that is started on this host."""
        self.commands += 1
        return self.ask(host, f"s{self.commands}", now, **changes)

    def ask(self, host: str, submission: str, now: float = 0.0, **changes: Any) -> JobStatus | Refused:
        """The answer to a request, which a command repeats if the answer is late."""
        spec = job_spec("4711", **{"min_nodes": 3, "max_nodes": 3} | changes)
        effects = self.core.handle(now, host.encode(), SubmitJob(1, spec, submission, host=host))
        if not any(isinstance(effect, Send) for effect in effects):
            request = SubmitJob(1, spec, submission, host=host)
            effects = self.core.begin(now, host.encode(), request, None)
        (answer,) = [effect.message for effect in effects if isinstance(effect, Send) and effect.to == host.encode()]
        assert isinstance(answer, JobStatus | Refused)
        return answer

    def submission(self) -> str:
        return self.core.jobs["4711"].origin.submission

    def stop(self, now: float = 0.0) -> None:
        self.core.handle(now, b"a", StopJob(9, "4711", "enough"))
        assert self.core.jobs["4711"].state == "CANCELLED"


def states(*answers: JobStatus | Refused) -> list[str]:
    return [answer.state if isinstance(answer, JobStatus) else answer.code for answer in answers]


def test_the_commands_of_all_hosts_share_one_submission() -> None:
    hosts = Hosts()
    assert states(hosts.run("a"), hosts.run("b"), hosts.run("c"), hosts.run("b")) == ["PENDING"] * 4
    assert hosts.submission() == "s1"


def test_a_command_that_comes_after_the_end_gets_the_result_once() -> None:
    hosts = Hosts()
    hosts.run("a")
    hosts.stop(1.0)
    assert states(hosts.run("b", 2.0)) == ["CANCELLED"]
    assert hosts.submission() == "s1"
    assert states(hosts.run("b", 3.0)) == ["PENDING"], "the second command of a host begins the next run"
    assert hosts.submission() == "s3"


def test_the_next_run_may_have_the_same_id() -> None:
    hosts = Hosts()
    for host in "abc":
        hosts.run(host)
    hosts.stop(1.0)
    assert states(hosts.run("d", 2.0), hosts.run("a", 2.0)) == ["PENDING", "PENDING"]
    assert hosts.submission() == "s4"
    hosts.stop(3.0)
    assert states(hosts.run("b", 3.0 + LATE)) == ["PENDING"]
    assert hosts.submission() == "s6"


def test_another_script_or_a_plain_command_does_not_follow_the_job() -> None:
    hosts = Hosts()
    hosts.run("a")
    assert states(hosts.run("b", argv=["other.py"])) == ["NAME_TAKEN"]
    plain = hosts.core.handle(0.0, b"x", SubmitJob(1, job_spec("4711"), "plain"))
    assert [
        effect.message.code for effect in plain if isinstance(effect, Send) and isinstance(effect.message, Refused)
    ] == ["NAME_TAKEN"]


@pytest.mark.parametrize("restarted", [False, True])
def test_a_repeated_request_of_a_follower_begins_no_run(restarted: bool) -> None:
    hosts = Hosts()
    hosts.run("a")
    hosts.run("b")
    hosts.stop(1.0)
    if restarted:
        kept = record(hosts.core.jobs["4711"])
        hosts.core = Coordinator(2)
        hosts.core.restore(2.0, [(kept, [])])
    assert states(hosts.ask("b", "s2", 3.0)) == ["CANCELLED"]
    assert hosts.submission() == "s1"


def test_the_refusal_of_another_command_names_the_cure() -> None:
    hosts = Hosts()
    hosts.run("a", argv=["/a/train.py", "--lr", "0.1"])
    refused = hosts.run("b", argv=["/b/train.py", "--lr", "0.2"])
    assert isinstance(refused, Refused)
    assert "its command differs from this one in --lr: give another job another --rdzv-id or --name" in refused.reason


@pytest.mark.parametrize(
    ("ours", "theirs", "expected"),
    [
        ("/home/a/train.py --out=/a/out", "/scratch/b/train.py --out=/b/out", ""),
        ("/lr=1/train.py", "/lr=2/train.py", ""),
        ("train.py --node_rank 0 --x", "train.py --node_rank 1 --x", ""),
        ("train.py --machine-rank=0", "train.py --machine-rank=1", ""),
        ("train.py trainer.node_rank=0", "train.py trainer.node_rank=1", ""),
        ("train.py --host gpu-01", "train.py --host gpu-02", ""),
        ("train.py --rank 1", "train.py --rank 8", "--rank"),
        ("train.py --lora_rank 0", "train.py --lora_rank 1", "--lora_rank"),
        ("train.py --seed 0", "train.py --seed 1", "--seed"),
        ("train.py --lr=0.1", "train.py --lr=0.2", "--lr"),
        ("train.py --a=1", "train.py --b=1", "--a"),
        ("train.py a.yaml", "train.py b.yaml", SCRIPT),
        ("train.py", "train.py --resume", SCRIPT),
        ("/a/train.py", "/a/eval.py", SCRIPT),
        ("seamark._program ./train.sh", "seamark._program ./eval.sh", SCRIPT),
    ],
)
def test_commands_match_if_their_script_and_arguments_agree_apart_from_host_specifics(
    ours: str, theirs: str, expected: str
) -> None:
    first, other = (job_spec(argv=line.split(), min_nodes=2, max_nodes=2) for line in (ours, theirs))
    assert difference(first, other) == expected


def test_commands_with_different_sizes_or_script_kinds_do_not_match() -> None:
    job = job_spec(min_nodes=2, max_nodes=2, nproc_per_node=4)
    assert difference(job, job_spec(min_nodes=1, max_nodes=2, nproc_per_node=4)) == "--nnodes"
    assert difference(job, job_spec(min_nodes=2, max_nodes=2, nproc_per_node=8)) == "--nproc-per-node"
    assert difference(job, job_spec(min_nodes=2, max_nodes=2, nproc_per_node=4, module=not job.module)) == SCRIPT
