"""The last lines of a job that ends before its ranks have looked into the checkpoint directory."""

from seamark._protocol.authority import refusal
from seamark._protocol.messages import NO_KNOWN_STEP, RESUME, FollowJob, FoundStates, SaveReport, StopJob
from seamarkd.coordinator.model.jobs.record import record, restored
from seamarkd.coordinator.model.jobs.status import status
from seamarkd.coordinator.model.training.saves import Disk, Training, last_lines, take_found, take_report
from support.coordinator_bench import Bench

FOUND = FoundStates([SaveReport("/d/loop-1", 8, found=True)], is_resumed=True)


def lines_after(found: FoundStates | None) -> list[str]:
    """Returns the last lines of a job that is stopped while it waits for nodes."""
    bench = Bench(checkpoint_dir="/d", min_nodes=2, max_nodes=2)
    bench.submit()
    bench.send(FollowJob(1, "job", found), b"operator")
    bench.send(StopJob(2, "job", "cancelled"), b"operator")
    ended = status(restored(bench.now, record(bench.job), []), bench.now)
    return [line.code or line.text for line in ended.last_lines]


def test_a_waiting_job_names_the_step_of_an_earlier_one() -> None:
    assert lines_after(FOUND) == ["the newest saved state is step 8 in /d/loop-1", RESUME]


def test_only_a_directory_that_was_read_has_no_step() -> None:
    assert lines_after(FoundStates([])) == [NO_KNOWN_STEP]
    assert lines_after(None) == ["it is not known whether /d has a checkpoint"]


def test_the_reports_of_ranks_take_precedence() -> None:
    disks = {"/d/loop-1": Disk(5)}
    take_found(disks, FOUND)
    assert disks == {"/d/loop-1": Disk(5)}
    disks = {}
    take_found(disks, FOUND)
    take_report(disks, {}, {}, SaveReport("/child", 9))
    take_found(disks, FOUND)
    assert disks == {"/child": Disk(9, is_written=True)}


def test_the_key_of_a_node_can_follow_a_job_but_not_report_its_states() -> None:
    assert refusal("coordinator", "node", "n0", FollowJob(1, "job")) is None
    assert refusal("coordinator", "node", "n0", FollowJob(1, "job", FOUND)) is not None


def test_the_ended_script_of_a_shell_has_lost_no_step() -> None:
    disks = {"/second": Disk(7, is_written=True)}
    trainings = {"/first": Training(running=20), "/second": Training(running=7, ended=7)}
    take_report(disks, trainings, {}, SaveReport("/first", -1, found=True, is_final=True))
    assert [line.text for line in last_lines(disks, trainings, 0, has_succeeded=False)][:2] == [
        "the newest saved state is step 7 in /second",
        "no finished step is lost",
    ]
