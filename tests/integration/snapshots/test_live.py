"""Training with live state: whatever is killed when, the result has the same bits, and no step is lost or repeated."""

from __future__ import annotations

import json
import signal
from pathlib import Path

import psutil
import pytest

from seamark._checkpoint_files.files import names_in, steps
from support.checkout import PROGRAMS
from support.host_memories import destroy_memory, whole_steps
from support.proofs import size
from support.standalone import Run, standalone, wait_for
from support.suite import Suite, suite
from support.torch_versions import needs_fsdp2_on_cpus

pytestmark = pytest.mark.inprocess

FAULTS = size(18, 320)
"""In each of two trainings. 18 kill more than 30 processes in both."""
STEPS = max(60, 3 * FAULTS)


def trained(home: Path, *arguments: str) -> tuple[set[str], list[int]]:
    """The digests of all ranks' results, and the steps that rank 0 has committed, in order."""
    options = ("--nproc-per-node", "4", "--max-restarts", "1000")
    arguments = (str(home / "out"), "--steps", str(STEPS), *arguments)
    with standalone(home, *options, script=PROGRAMS / "train_live.py", arguments=arguments) as run:
        assert run.finish(max(150.0, 10.0 * FAULTS)) == 0, run.text() + run.logs()
        return run.digests(), [one["step"] for one in run.reports(0) if one["event"] == "step"]


@pytest.mark.proof
@pytest.mark.timeout(300 + 20 * FAULTS)
def test_no_step_is_lost_and_the_result_is_the_same(tmp_path: Path) -> None:
    undisturbed, _ = trained(tmp_path / "a")
    disturbed, done = trained(tmp_path / "b", "--faults", str(FAULTS), "--seed", "1")
    assert disturbed == undisturbed
    assert len(disturbed) == 1
    assert (tmp_path / "b/out/source_killed").exists()
    # Rank 0 may have been killed between the commit of a step and its report.
    assert done == sorted(set(done)), "a committed step was repeated"


@pytest.mark.long
@pytest.mark.timeout(300 + 20 * FAULTS)
@needs_fsdp2_on_cpus
def test_a_sharded_model_outlives_even_the_loss_of_all_ranks(tmp_path: Path) -> None:
    loss = STEPS // 2 + 5
    undisturbed, _ = trained(tmp_path / "a", "--shards")
    faults = ("--faults", str(FAULTS), "--seed", "2", "--total-loss-at", str(loss))
    disturbed, done = trained(tmp_path / "b", "--shards", *faults)
    assert disturbed == undisturbed
    assert len(disturbed) == 2
    repeated = {step for step in done if done.count(step) > 1}
    assert repeated <= {loss - 1, loss}, "a step was repeated that had a snapshot"


@pytest.mark.long
def test_a_job_that_is_told_to_end_saves_its_last_step(tmp_path: Path) -> None:
    arguments = (str(tmp_path / "out"), "--steps", "100000000")
    with standalone(tmp_path, "--nproc-per-node", "2", script=PROGRAMS / "train_live.py", arguments=arguments) as run:
        wait_for("step 15", lambda: (run.latest(0, "step") or {"step": 0})["step"] >= 15)
        run.process.send_signal(signal.SIGTERM)
        assert run.finish() == 143, run.text() + run.logs()
        assert {path.name for path in (tmp_path / "out").glob("exited_*")} == {"exited_0", "exited_1"}
        last = run.reports(0)[-1]["step"]
    # The process ends in the commit of the next step.
    assert max(steps(names_in(tmp_path / "out/ckpt"), ".done")) == last + 2


@pytest.mark.long
@needs_fsdp2_on_cpus
def test_a_model_continues_with_another_number_of_shards(tmp_path: Path) -> None:
    digests = []
    for ranks, replicas in ((4, 1), (3, 1), (4, 2)):
        home = tmp_path / f"{ranks}-{replicas}"
        arguments = (str(tmp_path / "out"), "--shards", "--replicas", str(replicas), "--steps", "20")
        options = ("--nproc-per-node", str(ranks))
        with standalone(home, *options, script=PROGRAMS / "train_live.py", arguments=arguments) as run:
            assert run.finish() == 0, run.text() + run.logs()
        lines = [json.loads(line) for line in (tmp_path / "out" / "rank_0.jsonl").read_text().splitlines()]
        digests.append(lines[-2]["sha256"])
        assert lines[-3]["event"] == ("step" if len(digests) == 1 else "entered"), "no step is repeated"
    assert len(set(digests)) == 1


@pytest.mark.long
@pytest.mark.timeout(300)
@needs_fsdp2_on_cpus
def test_lost_hosts_take_their_memory_with_them(tmp_path: Path) -> None:
    """Each part of the model is on one rank alone: first a copy on the other host is left, then only the disk."""
    digests = []
    with suite(tmp_path / "s", agents=2, slots=2) as made:
        for name, holds in (("calm", ()), ("lost", (25, 45))):
            home = tmp_path / name
            length = ("--steps", "60", "--hold", *map(str, holds))
            arguments = (str(home / "out"), "--shards", "--replicas", "1", *length)
            options = ("--nnodes", "2", "--nproc-per-node", "2")
            run = made.run(home, *options, name=name, script=PROGRAMS / "train_live.py", arguments=arguments)
            try:
                for step, ranks in zip(holds, ([2, 3], [0, 1, 2, 3]), strict=False):
                    lose(made, run, step, ranks)
                assert run.finish() == 0, run.text() + run.logs()
                repeated = [
                    max(stamps["repeated_steps"] for stamps in incident["stamps"].values())
                    for incident in run.incidents()
                ]
            finally:
                run.close()
            digests.append([run.reports(rank)[-1]["sha256"] for rank in range(4)])
    assert digests[0] == digests[1]
    assert len(set(digests[0])) == 4
    entered = [(report["step"], report["source"]) for report in run.reports(3) if report["event"] == "entered"]
    assert entered == [(0, "new"), (entered[1][0], "other host"), (40, "disk")]
    assert repeated == [25 - entered[1][0], -1], "the second time, no rank and no host could know it"


def lose(made: Suite, run: Run, step: int, ranks: list[int]) -> None:
    """Kills ranks in this step, with all that they have saved in the memory of their host; then the others go on."""

    def held() -> bool:
        run.check_alive()
        return all((run.latest(rank, "step") or {"step": 0})["step"] == step - 1 for rank in range(4))

    wait_for(f"all ranks in step {step}", held)
    wait_for("this step in the status", lambda: step in [job["step"] for job in made.status()["coordinator"]["jobs"]])
    victims = [psutil.Process(run.pid(rank)) for rank in ranks]
    every_part = [run.out / f"ckpt/shard-{part}" for part in range(4)]
    wait_for("the last save", lambda: all(step - 5 in steps(names_in(place), ".done") for place in every_part))
    wait_for("a copy on the other host", lambda: whole_steps(run.pid(0)))
    for one in victims:
        one.suspend()
    for one in victims:
        destroy_memory(one.pid)
    for one in victims:
        one.kill()
    (run.out / f"go_{step}").touch()
