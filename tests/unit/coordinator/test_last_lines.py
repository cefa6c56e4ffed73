"""What an ended job says about its saved and its lost steps."""

from __future__ import annotations

import pytest

from seamark._protocol.messages import (
    OTHER_EXPERIMENT,
    STOPPED_AS_DIFFERENT,
    AbortJob,
    JobProgress,
    RankReport,
    Reached,
    SaveReport,
    StopJob,
    TrainingReport,
)
from seamarkd.cli.run.job_end import NO_KEPT_STATE, NO_KNOWN_STEP, Command, advice_lines, what_is_saved
from seamarkd.cli.run.next_command import command_line
from seamarkd.cli.run.progress import progress_line
from seamarkd.coordinator.model.jobs.record import record, restored
from seamarkd.coordinator.model.jobs.status import status
from support.coordinator_bench import Bench

Report = SaveReport | TrainingReport | JobProgress


def begins(directory: str = "/d", found: int = 8) -> list[Report]:
    return [TrainingReport(directory), SaveReport(directory, found, found=True)]


def ends(finished: int) -> JobProgress:
    return JobProgress("job", {}, {}, reached=Reached(finished=finished))


def runs(step: int) -> JobProgress:
    return JobProgress("job", {}, {}, committed={"job/0": step})


def tell(bench: Bench, reports: list[Report]) -> None:
    for report in reports:
        message = report if isinstance(report, JobProgress) else RankReport("job", "job/0", "ended", report)
        assert not bench.core.foreign("n0", message)
        bench.send(message)


def stopping(reports: list[Report]) -> Bench:
    bench = Bench()
    bench.run(wrapped=False)
    bench.send(StopJob(1, "job", "cancelled"), b"operator")
    bench.exit(0, -15)
    tell(bench, reports)
    return bench


def lines_of(bench: Bench, command: str = "") -> list[str]:
    bench.all_stopped()
    last = status(restored(bench.now, record(bench.job), []), bench.now)
    saved = what_is_saved(last).replace(NO_KNOWN_STEP, UNKNOWN)
    advice = advice_lines(last, Command(command.split(), 1) if command else None)
    return [*filter(None, saved.split("; ")), *advice]


LAST = TrainingReport("/d", 20, 21)
UNKNOWN = "no known step"
NONE = "no finished step is lost"
EXPECTS_FALL = TrainingReport("/d", may_fall=True)
FALLS = "a resume from that step may not be exact, so the next job may repeat steps or stop"
OPEN = "13 finished steps are lost: the emergency checkpoint of step 20 was not completed"


@pytest.mark.parametrize(
    ("reports", "step", "loss"),
    [
        ([ends(8)], 8, NONE),
        ([runs(12)], 8, "at least 4 finished steps are lost"),
        ([runs(12), ends(14), ends(13)], 8, "6 finished steps are lost"),
        ([LAST], 8, OPEN),
        ([LAST, SaveReport("/d", 20, parts=4), SaveReport("/d", 20, part=1, parts=2)], 8, OPEN),
        ([LAST, SaveReport("/d", 20, "full")], 8, "13 finished steps are lost: step 20 is not saved: full"),
        ([LAST, SaveReport("/d", 20)], 20, "1 finished step is lost"),
        ([LAST, SaveReport("/d", 21), SaveReport("/d", 20), SaveReport("/d", 20, "gone")], 21, NONE),
        ([TrainingReport("/d", 5, 5), SaveReport("/d", 5)], 5, NONE),
        ([EXPECTS_FALL, LAST, SaveReport("/d", 21)], 21, FALLS),
        ([EXPECTS_FALL, *begins(), ends(8)], 8, FALLS),
    ],
)
def test_the_lines_name_the_step_the_loss_and_the_command(reports: list[Report], step: int, loss: str) -> None:
    expected = [f"the newest saved state is step {step} in /d", loss, "to resume, run: seamark run t.py"]
    assert lines_of(stopping([*begins(), *reports]), "seamark run t.py") == expected


@pytest.mark.parametrize("code", [OTHER_EXPERIMENT, STOPPED_AS_DIFFERENT])
@pytest.mark.parametrize(
    ("reports", "losses"),
    [([ends(11)], []), ([LAST], [OPEN]), ([SaveReport("/d", 20), ends(23)], ["3 finished steps are lost"])],
)
def test_the_steps_of_a_refused_resume_are_no_loss(code: str, reports: list[Report], losses: list[str]) -> None:
    bench = Bench()
    bench.run(wrapped=False)
    bench.send(AbortJob("job", "job/0", "g0r0", "it differs", code))
    bench.exit(0, 3)
    tell(bench, [*begins(), *reports])
    assert lines_of(bench)[1:] == losses


def test_each_training_counts_its_own_steps() -> None:
    bench = stopping([*begins("/a"), runs(90), SaveReport("/a", 100), *begins("/b", -1), runs(100), runs(2), ends(3)])
    assert lines_of(bench)[1:] == ["3 finished steps of /b are lost", "to resume, run: seamark resume job"]


def test_a_training_without_a_directory_loses_all_steps() -> None:
    lines = lines_of(stopping([TrainingReport(""), ends(7)]))
    assert lines == [UNKNOWN, "7 finished steps are lost: the run has no checkpoint directory"]


def test_ranks_that_have_not_restored_the_saved_step_do_not_vouch_for_it() -> None:
    assert NONE not in lines_of(stopping([*begins(), ends(0)]))


def test_a_job_without_steps_says_nothing() -> None:
    assert lines_of(stopping([ends(0)])) == []


def test_a_success_that_has_removed_its_directory_has_lost_nothing() -> None:
    bench = stopping([*begins(), SaveReport("/d", -1, found=True), ends(30)])
    bench.job.ending.outcome = "SUCCEEDED"
    assert lines_of(bench) == [NO_KEPT_STATE]


def test_a_save_counts_when_the_job_is_back_in_the_queue() -> None:
    bench = stopping([*begins(), LAST])
    bench.job.ending.outcome, bench.core.cluster.suspended = "PENDING", True
    bench.all_stopped()
    tell(bench, [SaveReport("/d", 20)])
    assert (bench.job.state, bench.job.saves.disks["/d"].step) == ("PENDING", 20)


def test_a_last_save_that_a_restart_has_cut_off_is_not_shown() -> None:
    bench = Bench()
    bench.run(wrapped=False)
    tell(bench, [*begins(), LAST])
    assert status(bench.job, 0.0).saving is not None
    bench.now += 60.0
    bench.hello()
    bench.exit(0, 1)
    bench.all_stopped()
    bench.run(wrapped=False)
    assert (bench.job.state, bench.job.generation) == ("RUNNING", 1)
    assert status(bench.job, 0.0).saving is None


def test_the_last_save_is_shown_until_it_is_complete() -> None:
    bench = stopping([*begins(), LAST])
    assert progress_line(status(bench.job, 0.0), "").plain.endswith("its state to /d; Ctrl-C skips the wait")
    tell(bench, [SaveReport("/d", 20)])
    assert status(bench.job, 0.0).sentence == "stops the workers"


def test_the_command_is_quoted_and_has_no_secret() -> None:
    assert command_line(["/bin/seamark", "run", "a b.py"], 1) == "seamark run 'a b.py'"
    argv = ["seamark", "run", "--env=A=b", "--name", "x7y7", "t.py", "--hub_token=b", "postgresql://a:b@c/d"]
    assert command_line(argv, 3) == "seamark run --env=A=<hidden> --name x7y7 t.py --hub_token=<hidden> <hidden>"
