"""The closing lines of a job that has run out of GPU memory, and the command that they give."""

from __future__ import annotations

import shlex

import pytest
from msgspec.structs import replace

from seamark._base.shortening import RUN_WITH
from seamark._protocol.messages import ErrorReport, Note
from seamarkd.cli.run.next_command import with_half_batch
from seamarkd.coordinator.model.failures.restore_errors import LESS_MEMORY, RestoreErrors, with_smaller_batch
from seamarkd.coordinator.model.training.saves import GOES_ON

REPORT = ErrorReport("torch.OutOfMemoryError: CUDA out of memory. Tried to allocate 2 GiB", 40, as_parent="/my runs/a")
SAVED = [Note("the newest saved state is step 40"), GOES_ON]


def added(report: ErrorReport, lines: list[Note] = SAVED, generation: int = 3) -> str:
    errors = RestoreErrors().after(report, 3, "").after(ErrorReport("KeyError: 1", 40), 3, "")
    return "\n".join(line.text for line in with_smaller_batch(lines, errors, generation)[len(lines) :])


@pytest.mark.parametrize("exception", [REPORT.exception, "torch.AcceleratorError: CUDA error: out of memory"])
def test_the_last_line_names_the_run_as_a_shell_needs_it(exception: str) -> None:
    advice, _, options = added(replace(REPORT, exception=exception)).partition(RUN_WITH)
    assert advice.startswith(LESS_MEMORY)
    assert shlex.split(options) == ["--resume-from", "/my runs/a"]


def test_a_script_with_track_continues_under_the_same_command() -> None:
    assert added(replace(REPORT, as_parent="", is_auto_resumed=False)) == f"{LESS_MEMORY} before that"


def test_no_advice_is_given_if_it_would_not_help() -> None:
    assert not added(replace(REPORT, exception="MemoryError"))
    assert not added(replace(REPORT, is_after_loop=True))
    assert not added(replace(REPORT, as_parent=""))
    assert not added(REPORT, lines=[Note("no step has been saved")])
    assert not added(REPORT, generation=4)


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ("--batch-size 8 --grad-accum 1", "--batch-size 4 --grad-accum 2"),
        (
            "--per_device_train_batch_size=16 --per_device_eval_batch_size=16 --gradient_accumulation_steps=4",
            "--per_device_train_batch_size=8 --per_device_eval_batch_size=16 --gradient_accumulation_steps=8",
        ),
        (
            "data.batch_size=32 +trainer.accumulate_grad_batches=1",
            "data.batch_size=16 +trainer.accumulate_grad_batches=2",
        ),
        ("--batch-size 8", None),
        ("--batch-size 3 --accumulate 1", None),
        ("--batch-size auto --accumulate 1", None),
        ("--global-batch-size 64 --accumulate 2", None),
        ("--batch-size 64 --micro-batch-size 8 --accumulate 2", None),
        ("batch 8 accumulate 2", None),
    ],
)
def test_the_arguments_change_only_if_they_clearly_have_both_numbers(given: str, expected: str | None) -> None:
    start = ["seamark", "run", "--env", "BATCH_SIZE=2", "train.py"]
    words = given.split()
    assert with_half_batch([*start, *words], len(words) + 1) == [*start, *(expected or given).split()]
