"""Training on four ranks survives its faults and ends with the very same parameters."""

from __future__ import annotations

import random
from pathlib import Path
from typing import Any

import pytest

from support.standalone import EVERY, PACE, STEPS, TORCH, Standalone, standalone, wait_for

pytestmark = pytest.mark.integration

FOUR = ("--nproc-per-node", "4")
KILLS = 100
RESTARTS = 50
"""After exceptions, without a new process."""


def check_end(run: Standalone, undisturbed: str, *, iterations: int) -> list[dict[str, Any]]:
    """The run succeeded with equal parameters, resumed from checkpoints, and its records tell the truth."""
    assert run.finish() == 0, run.text() + run.logs()
    assert run.digests() == {undisturbed}
    resumed = [report for report in run.reports(0) if report["event"] == "resumed" and report["iteration"] > 0]
    assert [report["iteration"] for report in resumed] == list(range(1, iterations + 1))
    assert all(report["step"] > 0 for report in resumed)
    executed = sum(report["event"] == "step" for report in run.reports(1))
    assert executed <= STEPS + iterations * EVERY
    incidents = run.incidents()
    assert [incident["next_iteration"] for incident in incidents] == list(range(1, iterations + 1))
    return incidents


def test_kills_of_rank_0_of_another_of_two_at_once_an_exception_and_the_end_of_the_store(
    tmp_path: Path, undisturbed: str
) -> None:
    killed = [(0,), (2,), (1, 3)]
    raised, store_lost = 4, 5
    at = [(iteration + 1) * STEPS // 6 for iteration in range(store_lost)]
    arguments = (*PACE, "--raise-at", f"2:{at[raised - 1]}", "--raise-during", str(raised - 1))
    with standalone(tmp_path, *FOUR, "--max-restarts", "10", arguments=arguments) as run:
        for iteration, ranks in enumerate(killed):
            run.wait_step(0, at[iteration], iteration)
            run.kill(*ranks)
        run.wait_step(1, at[store_lost - 1], raised)
        before = [run.pid(rank) for rank in range(4)]
        (store,) = [process for process in run.keeper().children() if "torch.distributed.TCPStore" in process.cmdline()]
        store.kill()
        incidents = check_end(run, undisturbed, iterations=store_lost)
        assert [run.pid(rank) for rank in range(4)] == before, "the end of the store restarts nobody's process"
        pids = {report["pid"] for rank in range(4) for report in run.reports(rank)}
        logs = Path(run.env["XDG_STATE_HOME"]).rglob(f"{run.name}/logs/**/rank_2*.log")
        said = "".join(path.read_text() for path in logs)
        assert "Traceback" in said, "of who raised the traceback is in its log"
        assert "ValueError: asked to fail" in said
    assert len(pids) == 4 + sum(map(len, killed)), "nor does an exception"
    for incident, ranks in zip(incidents, killed, strict=False):
        assert {failure["rank"] for failure in incident["failures"]} == set(ranks)
        assert {(failure["kind"], failure["cause"]["status"]) for failure in incident["failures"]} == {("lost", 9)}
        assert set(incident["stamps"]) == {f"job/{rank}" for rank in range(4)}
    exception, store_end = (incident["failures"][0] for incident in incidents[len(killed) :])
    assert (exception["rank"], exception["kind"]) == (2, "faulted")
    assert exception["cause"]["text"].startswith("ValueError: asked to fail")
    assert store_end["cause"]["kind"] == "store"


@pytest.mark.long
def test_kills_while_others_are_in_init_process_group_and_of_two_shortly_after_each_other(
    tmp_path: Path, undisturbed: str
) -> None:
    """In init_process_group: of a rank that is in it too, and of the one that they wait for."""
    victims = [1, 3]
    gaps = [0.005, 0.015, 0.03, 0.05]
    arguments = (*PACE, "--init-pause", str(len(victims)))
    with standalone(tmp_path, *FOUR, "--max-restarts", "100", arguments=arguments) as run:
        for iteration, victim in enumerate(victims):
            for rank in range(4):
                run.wait_entered(rank, iteration)
            run.kill(victim)
        iteration = len(victims)
        for number, gap in enumerate(gaps):
            run.wait_step(0, int(STEPS * (0.25 + 0.12 * number)), iteration)
            before = {rank: run.pid(rank) for rank in (1, 2)}
            run.kill(1, 2, gap=gap)
            wait_for("both are replaced", lambda pids=before: all(run.pid(rank) != pid for rank, pid in pids.items()))
            iteration = wait_for("a new iteration", lambda: _common_iteration(run))
        assert run.finish() == 0, run.text() + run.logs()
        assert run.digests() == {undisturbed}
        failures = [[failure["rank"] for failure in incident["failures"]] for incident in run.incidents()]
    in_init, of_two = failures[: len(victims)], failures[len(victims) :]
    assert in_init == [[1], [3]]
    assert sum(map(len, of_two)) == 2 * len(gaps)
    assert len(gaps) <= len(of_two) <= 2 * len(gaps)


def _common_iteration(run: Standalone) -> int | None:
    """The iteration in which all ranks have done a step, if it is the same and nobody has entered a later one."""
    steps = [run.latest(rank, "step") for rank in range(4)]
    entered = [run.latest(rank, "entered") for rank in range(4)]
    iterations = {report["iteration"] for report in [*steps, *entered] if report}
    return iterations.pop() if len(iterations) == 1 and None not in steps else None


@pytest.mark.long
def test_a_function_that_fails_at_once_on_all_ranks_again_and_again(tmp_path: Path) -> None:
    """Interrupts arrive while groups are made and their hooks hold locks, and nothing stays locked or half-made."""
    script = tmp_path / "fails.py"
    script.write_text(
        "import seamark, torch.distributed as dist\n"
        "from seamark.inprocess.initialize import RetryController\n"
        # Without a limit of its own the job would be given up, because it gets no further.
        "@seamark.Wrapper(initialize=RetryController(max_iterations=10_000))\n"
        "def train(call: seamark.CallWrapper) -> None:\n"
        "    call.ping()\n"
        "    dist.init_process_group('gloo')\n"
        f"    if call.iteration < {RESTARTS}:\n"
        "        raise ValueError('asked to fail')\n"
        "train()\n"
    )
    with standalone(tmp_path, *FOUR, *TORCH, script=script) as run:
        assert run.finish() == 0, run.text() + run.logs()
        culprits = {
            first["cause"]["text"].splitlines()[0] for first, *_ in (one["failures"] for one in run.incidents())
        }
    assert culprits == {"ValueError: asked to fail"}


@pytest.mark.long
def test_many_kills_and_many_restarts(tmp_path: Path) -> None:
    """One fault is one event, one incident with the right culprit, one restart, one iteration, and leaves nothing.

    A group with a send that Gloo forgot (docs/reference/workers.md) goes with its timeout, so that is short.
    """
    chance = random.Random(KILLS)
    last = KILLS + RESTARTS
    arguments = ["--ddp", "--steps", "1000000", "--every", "5", "--pause", "0.005", "--counts", "--timeout", "10"]
    arguments += ["--raise-in", str(KILLS), str(last)]
    culprits = []
    with standalone(tmp_path, *FOUR, "--max-restarts", "1000", arguments=tuple(arguments)) as run:
        for iteration in range(KILLS):
            ready = [run.wait_entered(rank, iteration, "step") for rank in range(4)]
            step = max(report["step"] for report in ready) + chance.randrange(20)
            run.wait_step(0, step, iteration)
            culprits.append(chance.randrange(4))
            run.kill(culprits[-1])
        for rank in range(4):
            run.wait_step(rank, 0, last)
        stayed = [rank for rank in range(4) if _wait_until_nothing_is_left(run, rank, KILLS + 1, last)]
        assert len(stayed) >= 3, "an exception restarts nobody's process, but for a send that Gloo forgot"
        entered = run.latest(0, "entered")
        incidents = wait_for("the last timeline", lambda: _complete(run.incidents(), last))
    assert entered is not None
    assert (entered["iteration"], entered["restarts"]) == (last, last)
    assert [len(incident["failures"]) for incident in incidents] == [1] * last
    assert [incident["failures"][0]["rank"] for incident in incidents] == culprits + [1] * RESTARTS
    assert [(one["iteration"], one["next_iteration"]) for one in incidents] == [(n, n + 1) for n in range(last)]


def _complete(incidents: list[dict[str, Any]], count: int) -> list[dict[str, Any]] | None:
    return incidents if len(incidents) == count and len(incidents[-1]["stamps"]) == 4 else None


def _wait_until_nothing_is_left(run: Standalone, rank: int, first: int, last: int) -> bool:
    """Waits until the rank has no more threads and descriptors in the last iteration than in the first.

    False if its process is another.
    """
    before = _counted(run, rank, first)
    assert before
    if {one["pid"] for one in before} != {run.pid(rank)}:
        return False
    allowed = {name: min(one[name] for one in before) for name in ("threads", "fds")}

    def back() -> bool:
        latest = run.reports(rank)[-1]
        return latest["iteration"] == last and all(latest.get(name, 1_000) <= most for name, most in allowed.items())

    wait_for(f"rank {rank} has no more threads and descriptors than {allowed}", back, 30.0)
    return True


def _counted(run: Standalone, rank: int, iteration: int) -> list[dict[str, Any]]:
    return [one for one in run.reports(rank) if one["iteration"] == iteration and "threads" in one]
