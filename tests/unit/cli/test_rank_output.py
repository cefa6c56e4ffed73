"""``seamark run --tee`` prints what the ranks of its job write, and not what an earlier run has left."""

from __future__ import annotations

import os
import time
from pathlib import Path

import pytest

from seamark.protocol.messages import JobStatus
from seamarkd.cli.run.rank_output import RankOutput
from seamarkd.cli.run.shown_ranks import ShownRanks, Streams

SHOWN = ShownRanks(Streams(None), None, workers=2, role="r", hostname="a")


def status(state: str, running_for: float) -> JobStatus:
    return JobStatus(
        request=1,
        job="job",
        state=state,  # type: ignore[arg-type]
        generation=0,
        iteration=0,
        alive=0,
        world_size=2,
        restarts=0,
        process_restarts=0,
        step=0,
        pids={},
        sentence="",
        notice="",
        result="",
        log_tail=[],
        incidents=0,
        running_for=running_for,
    )


@pytest.mark.parametrize(
    ("first", "expected"),
    [
        (status("PENDING", 0.0), ["[r1]:new"]),
        # Another host's command submitted the job, and a rank has failed since.
        (status("RUNNING", 30.0), ["[r0]:early", "[r1]:new"]),
        (status("FAILED", 1.0), ["[r0]:early", "[r1]:new"]),
    ],
)
def test_lines_since_the_beginning_of_the_job_are_printed(
    tmp_path: Path, capfd: pytest.CaptureFixture[str], first: JobStatus, expected: list[str]
) -> None:
    for rank, (text, age) in enumerate([("early", 20.0), ("old", 300.0)]):
        log = tmp_path / f"rank_{rank}.log"
        log.write_text(f"{text}\n")
        os.utime(log, (time.time() - age,) * 2)
    with RankOutput(tmp_path, SHOWN) as output:
        output.begin(first)
        with (tmp_path / "rank_1.log").open("a") as file:
            file.write("new\n")
    assert sorted(capfd.readouterr().out.splitlines()) == expected


def test_nothing_is_printed_if_the_job_is_refused(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "rank_0.log").write_text("old\n")
    with RankOutput(tmp_path, SHOWN):
        pass
    assert capfd.readouterr().out == ""
