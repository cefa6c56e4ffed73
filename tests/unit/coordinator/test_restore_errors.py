"""Which sequences of exceptions end a job because of its restore, and the commands that it then suggests."""

from __future__ import annotations

import shlex

import pytest
from msgspec.structs import replace

from seamark._base.shortening import RUN_WITH
from seamark._protocol.messages import ErrorReport, Note
from seamarkd.cli.run.next_command import command_line, with_options
from seamarkd.coordinator.model.failures.restore_errors import RestoreErrors, Suspicion, why_no_restart, with_cures
from seamarkd.coordinator.model.training.saves import GOES_ON

CLOSED = "ValueError: I/O operation on closed file 7"


def restored(step: int, first_step: int = 40, reached: int = 50, exception: str = CLOSED, **more: bool) -> ErrorReport:
    return ErrorReport(exception, step, first_step=first_step, is_restored=True, reached=reached, **more)


KILL: list[ErrorReport] = []
SEQUENCES = {
    "in a repeated step": ([KILL, [restored(45)], [restored(45, 45, 45)]], True),
    "in the first step": ([KILL, [restored(50, 50)], [restored(50, 50)]], True),
    "with another number": ([KILL, [restored(45)], [restored(47, 45, 45, CLOSED + "1")]], True),
    "after another exception": ([[ErrorReport("KeyError: 3", 50)], [restored(50, 50)], [restored(50, 50)]], True),
    "beside a peer's error": ([KILL, [restored(45, exception="KeyError: 1"), restored(45)], [restored(45)]], True),
    "once, on two ranks": ([KILL, [restored(45), restored(45)]], False),
    "not in a row": ([KILL, [restored(45)], KILL, [restored(45)]], False),
    "as in the first pass": ([[ErrorReport(CLOSED, 50)], [restored(50, 50)], [restored(50, 50)]], False),
    "in a later step": ([KILL, [restored(60)], [restored(60, 60, 60)], [restored(60, 60, 60)]], False),
    "in the step of the kill": ([KILL, [restored(50)], [restored(50, 50)], [restored(50, 50)]], False),
    "again much later": ([KILL, [restored(45)], [restored(900, 45, 45)]], False),
    "after the loop": ([KILL, *2 * [[restored(50, 50, is_after_loop=True)]]], False),
    "after an earlier job": ([[restored(40, is_earlier_end_known=False)], [restored(40)], [restored(40)]], False),
    **{
        text: ([KILL, *2 * [[restored(45, exception=text)]]], False)
        for text in (
            "torch.OutOfMemoryError: CUDA out of memory",
            "RuntimeError: CUDA error: uncorrectable ECC error encountered",
            "RuntimeError: DataLoader worker (pid 12) is killed by signal: Killed.",
            "OSError: [Errno 28] No space left on device",
            "TimeoutError: timed out",
        )
    },
}


@pytest.mark.parametrize(("generations", "ends"), SEQUENCES.values(), ids=SEQUENCES)
def test_only_a_repeated_exception_of_a_restore_ends_the_job(generations: list[list[ErrorReport]], ends: bool) -> None:
    errors, verdicts = RestoreErrors(), []
    for generation, reports in enumerate(generations):
        for report in reports:
            errors = errors.after(report, generation, "")
        verdicts.append(bool(why_no_restart(errors.repeated_in(generation))))
    assert verdicts == [*[False] * (len(generations) - 1), ends]


def test_the_cure_keeps_what_the_job_already_leaves_out() -> None:
    suspicion = Suspicion(replace(restored(45), variables=("files['a b']",)), 2, is_repeated=True, left_out="outputs")
    saved, cure, *_ = with_cures([Note("step 45 is saved"), GOES_ON], suspicion)
    assert saved.text == "step 45 is saved"
    assert cure.options == ("--env", "SEAMARK_LEAVE_OUT=outputs,files['a b']")
    assert shlex.split(cure.text.partition(RUN_WITH)[2]) == list(cure.options), "the text suggests the same"


@pytest.mark.parametrize(
    ("given", "added", "expected"),
    [
        ("--drill --resume-step 4 --auto-resume", "--from-scratch", "--from-scratch --auto-resume"),
        ("--from_scratch --resume-step=4", "--env SEAMARK_LEAVE_OUT=a", "--env SEAMARK_LEAVE_OUT=a"),
        ("--env SEAMARK_LEAVE_OUT=a -q", "--env SEAMARK_LEAVE_OUT=a,b", "--env SEAMARK_LEAVE_OUT=a,b -q"),
        ("--env=SEAMARK_LEAVE_OUT=a", "--from-scratch", "--from-scratch --env=SEAMARK_LEAVE_OUT=a"),
        ("--resume-from=a --resume-step 4 --skip-steps 5:6", "--resume-from b", "--resume-from b --skip-steps 5:6"),
        ("--resume-from a --resume-step 4", "--from-scratch", "--from-scratch --resume-from a --resume-step 4"),
    ],
)
def test_the_suggested_command_has_no_option_against_its_cure(given: str, added: str, expected: str) -> None:
    argv = f"/bin/seamark run {given} train.py --drill".split()
    assert command_line(with_options(argv, 2, added.split()), 2) == f"seamark run {expected} train.py --drill"


def test_the_value_of_another_variable_is_not_shown() -> None:
    argv = ["seamark", "run", "--env", "HF=abc", "train.py"]
    line = command_line(with_options(argv, 1, ["--env", "SEAMARK_LEAVE_OUT=a"]), 1)
    assert line == "seamark run --env SEAMARK_LEAVE_OUT=a --env HF=<hidden> train.py"
