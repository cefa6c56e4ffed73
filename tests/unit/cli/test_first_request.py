"""What ``seamark run`` says if the coordinator does not answer: at its first request, and later."""

from __future__ import annotations

import signal
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from msgspec.structs import replace

from seamark._protocol.messages import (
    IS_QUEUED,
    IS_RUNNING,
    IS_STALLED,
    NOT_PROTECTED,
    OTHER_END,
    REFUSED,
    RESUME,
    CoordinatorStatus,
    JobStatus,
    Message,
    Note,
    Slowness,
)
from seamarkd.cli.run import follower
from seamarkd.cli.run.follower import SIGNALS, Follower
from seamarkd.remote.client import SEVERAL_NODES
from seamarkd.remote.errors import UnreachableError
from support.job_specs import job_spec


class Silent:
    """A coordinator that answers so many requests."""

    release = "0.2.0"

    def __init__(self, answers: int) -> None:
        self._answers = answers

    def ask(self, make: Callable[[int], Message], answer: type[Message], timeout: float) -> Any:
        if not self._answers:
            raise UnreachableError("no answer")
        self._answers -= 1
        return CoordinatorStatus(1, 1, "", 1, 0.0, "", [], [], {})


@pytest.fixture(autouse=True)
def signals() -> Iterator[None]:
    """A command ignores most signals when it is done. The tests after this one don't."""
    before = {signum: signal.getsignal(signum) for signum in SIGNALS}
    yield
    for signum, handler in before.items():
        signal.signal(signum, handler)


@pytest.mark.parametrize(
    ("answers", "nodes", "expected"), [(0, 2, f"no answer. {SEVERAL_NODES}"), (0, 1, "no answer"), (1, 2, "no answer")]
)
def test_advice_on_starting_a_suite_is_given_only_if_none_answers(answers: int, nodes: int, expected: str) -> None:
    command = Follower(Silent(answers), "job")  # type: ignore[arg-type]
    with pytest.raises(UnreachableError) as raised:
        command.run(job_spec(min_nodes=nodes, max_nodes=nodes), "", "", "")
    assert str(raised.value) == expected


class Lost(Silent):
    """A coordinator that is silent after its first answers, until the job has ended."""

    def __init__(self, *first: JobStatus) -> None:
        super().__init__(1)
        self._later = [*first, None, None, replace(RUNNING, state="SUCCEEDED", alive=0, sentence="", result="done")]

    def ask(self, make: Callable[[int], Message], answer: type[Message], timeout: float) -> Any:
        return RUNNING

    def send(self, make: Callable[[int], Message]) -> None:
        pass

    def receive(self, timeout: float, also: int) -> JobStatus | None:
        return self._later.pop(0)


RUNNING = JobStatus(1, "job", "RUNNING", 0, 0, 2, 2, 0, 0, 7, {}, "runs", "", "", [], 0, 1.0, activity=IS_RUNNING)


def test_a_command_says_that_the_coordinator_is_silent(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(follower, "ANSWER_TIMEOUT", 0.0)
    assert Follower(Lost(), "job", verbose=True).attach() == 0
    said = " ".join(capsys.readouterr().err.split())
    assert said.count("2/2 ranks · iteration 0 · 0 restarts · step 7 · 1 s · the coordinator does not answer; the") == 1
    assert "job succeeded: done" in said


def test_each_second_of_a_wait_is_not_another_line(capsys: pytest.CaptureFixture[str]) -> None:
    waits = [(10, "rank 2"), (11, "rank 2"), (12, "rank 2"), (13, "rank 3")]
    said = [f"makes no progress: its ranks have waited for {seconds} s: waits for {who}" for seconds, who in waits]
    assert Follower(Lost(*(replace(RUNNING, sentence=one, activity=IS_STALLED) for one in said)), "job").attach() == 0
    printed = capsys.readouterr().err
    assert [one for one in said if one in printed] == [said[0], said[3]]


def test_a_restart_is_said_once_with_its_new_pids_also_if_no_status_has_shown_it(capsys) -> None:
    def after(generation: int, **changes: Any) -> JobStatus:
        pids = {"job/0": 10 * generation, "job/1": 10 * generation + 1}
        return replace(RUNNING, generation=generation, pids=pids, restarted_because=f"kill {generation}", **changes)

    seen = replace(after(1), state="RESTARTING", sentence="kill 2", restarted_because="kill 2")
    assert Follower(Lost(after(1), after(1), seen, after(2)), "job", verbose=True).attach() == 0
    said = capsys.readouterr().err
    for once in ("kill 1", "kill 2", "rank 0 pid 10, rank 1 pid 11", "rank 0 pid 20, rank 1 pid 21"):
        assert said.count(once) == 1, said


def test_a_lost_node_is_named_once_before_the_wait_for_another(capsys) -> None:
    waits = replace(RUNNING, state="PENDING", activity=IS_QUEUED, sentence="waits", restarted_because="b is gone")
    again = replace(RUNNING, generation=1, restarted_because="b is gone")
    assert Follower(Lost(waits, waits, again), "job").attach() == 0
    assert capsys.readouterr().err.splitlines()[1:4] == ["job  b is gone", "job  waits", "job  is running"]


def test_a_success_ends_with_one_line_that_also_names_the_final_checkpoint(capsys) -> None:
    saved = "the newest saved state is step 7 in /data"
    assert (
        Follower(Lost(replace(RUNNING, state="SUCCEEDED", result="done", last_lines=[Note(saved)])), "job").attach()
        == 0
    )
    assert capsys.readouterr().err.splitlines()[-1] == f"job job succeeded: done (1.0 s, no restart); {saved}"


def test_an_attached_command_repeats_only_the_note_that_the_job_is_not_protected(capsys) -> None:
    status = replace(RUNNING, notes=["stale", "no loop"], coded_notes=[Note("no loop", NOT_PROTECTED)])
    coordinator = Lost(replace(status, notes=[*status.notes, "new"]))
    coordinator.ask = lambda *_: status
    assert Follower(coordinator, "job").attach() == 0
    assert [line for line in capsys.readouterr().err.splitlines() if "note" in line] == ["note: no loop", "note: new"]


def test_a_slow_rank_is_said_once(capsys) -> None:
    slow = [replace(RUNNING, slowness=Slowness(step, 1e9, 0.2, rank=1, node="b")) for step in (0.6, 0.7)]
    assert Follower(Lost(*slow), "job").attach() == 0
    assert capsys.readouterr().err.count("warning: slower since") == 1


@pytest.mark.parametrize(("code", "is_advised"), [(REFUSED, False), (OTHER_END, True)])
def test_the_same_command_is_not_advised_after_a_refused_reshard(capsys, code: str, is_advised: bool) -> None:
    lines = [Note("the newest saved state is step 7"), Note("", RESUME)]
    ended = replace(RUNNING, state="ABORTED", result="no", end_code=code, last_lines=lines)
    assert Follower(Lost(ended), "job").attach() == 3
    assert ("to resume, run" in capsys.readouterr().err) == is_advised
