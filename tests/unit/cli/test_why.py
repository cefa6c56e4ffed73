"""What ``seamark why`` may be asked about, and what it says of shards."""

from __future__ import annotations

import io
import os
from datetime import datetime

import click
import pytest
from click.testing import CliRunner
from msgspec.structs import replace
from rich.console import Console

from seamark._protocol.messages import Cause, Failure, Incident, RankPlace, ShardDecision, Stamps
from seamarkd.cli.main import cli
from seamarkd.cli.show.history import History, Target
from seamarkd.cli.show.why import TargetParam
from seamarkd.cli.show.why_output import INCIDENTS_SHOWN, show_decisions, show_incidents
from seamarkd.common.timeline import cost
from seamarkd.config.directories import standalone_directory


@pytest.mark.parametrize(
    ("text", "target"),
    [
        ("infer", Target("infer")),
        ("infer/3", Target("infer", rank=3)),
        ("infer/inputs", Target("infer", dataset="inputs")),
        ("infer/inputs/12", Target("infer", dataset="inputs", shard=12)),
    ],
)
def test_the_target_is_a_job_a_rank_a_data_set_or_a_shard(text: str, target: Target) -> None:
    assert TargetParam().convert(text, None, None) == target


@pytest.mark.parametrize("text", ["infer/inputs/twelve", "a/b/1/2"])
def test_a_wrong_target_is_refused_with_the_allowed_forms(text: str) -> None:
    with pytest.raises(click.BadParameter, match="JOB/DATASET/SHARD"):
        TargetParam().convert(text, None, None)


def test_an_unknown_job_gets_the_names_of_the_newest_jobs_first(tmp_path, monkeypatch) -> None:
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(tmp_path))
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    for written_at, name in enumerate(("b", "c", "a")):
        database = standalone_directory() / name / "manifest.db"
        database.parent.mkdir()
        database.touch()
        os.utime(database, (written_at, written_at))
    assert CliRunner().invoke(cli, ["why", "train"]).output.endswith(": a, c, b\n")


def decision(number: int, shard: int = 1) -> ShardDecision:
    return ShardDecision(
        number, "inputs", shard, 7, "infer/2", "n1", 3, 90.0, "oom", "e", 0.9, "Retry", f"oom {number} of 3\x1b[2J"
    )


def printed(target: Target, decisions: list[ShardDecision]) -> str:
    out = io.StringIO()
    show_decisions(Console(file=out, width=150), target, decisions, 100.0)
    return out.getvalue()


def test_a_decision_names_shard_batch_rank_and_reason() -> None:
    text = printed(Target("infer"), [decision(1)])
    for part in ("10.0 s ago", "inputs/1 batch 3", "rank 2 on n1", "oom 1 of 3"):
        assert part in text
    assert "\x1b[2J" not in text, "what a script wrote steers no terminal"


def test_a_decision_has_a_date_that_no_takeover_changes() -> None:
    at = datetime(2026, 3, 1, 14, 5, 7).timestamp()
    assert "2026-03-01 14:05:07" in printed(Target("infer"), [replace(decision(1), unix=at)])


def test_a_job_shows_its_latest_decisions_and_a_shard_all_of_them() -> None:
    many = [decision(number) for number in range(1, 31)]
    text = printed(Target("infer"), many)
    assert "oom 30 of 3" in text
    assert "oom 10 of 3" not in text
    assert "the last 20 of 30" in text
    assert "oom 1 of 3" in printed(Target("infer", dataset="inputs", shard=1), many)


def test_a_shard_without_decisions_is_reported_as_never_failed() -> None:
    assert "never failed" in printed(Target("infer", dataset="inputs", shard=4), [])
    assert printed(Target("infer"), []) == ""


def incident(number: int, text: str) -> Incident:
    failure = Failure("faulted", "j/0", "i", 0, "n\x1b[2J[red]", 1, Cause("exception", text=text), 1.0, 1.1, 1.2, "[/]")
    return Incident(number, "ranks", 1, [failure], [failure], 2, 2.0, [], {}, {}, [])


def test_the_cost_is_the_time_of_all_ranks_and_the_repeated_steps() -> None:
    fault = incident(1, "x")
    assert cost(replace(fault, stamps={"j/0": Stamps(joined=1.5, first_step=2.0)})) == "1.00 rank-seconds"
    for steps, said in ((0, "no finished step"), (1, "1 step"), (7, "7 steps")):
        stamps = {f"j/{rank}": Stamps(first_step=2.0 + rank, repeated_steps=steps) for rank in range(2)}
        assert f"   cost: 3.00 rank-seconds\n   state: {said} repeated\n" in shown([replace(fault, stamps=stamps)])


def test_the_cost_begins_with_the_first_sign_of_a_fault() -> None:
    fault = incident(1, "x")
    late = replace(fault.failures[0], occurred_at=-1.0, detected_at=60.0)
    stamps = {"j/0": Stamps(first_step=62.0)}
    assert cost(replace(fault, failures=[late, fault.failures[0]], stamps=stamps)) == "60.90 rank-seconds"


def shown(incidents: list[Incident]) -> str:
    out = io.StringIO()
    console = Console(file=out, width=300, force_terminal=True, color_system=None)
    show_incidents(console, "j", History("[/]", incidents, [], 0.0), every_rank=False)
    return out.getvalue()


def test_markup_and_control_characters_in_a_cause_are_printed_as_text() -> None:
    text = shown([incident(1, "ValueError: [/] [red]:x: \x1b]0;title\x07 \r\u202e\n#2 rank 1 on n lost: a row")])
    assert r"rank 0 on n\x1b[2J[red] failed: ValueError: [/] [red]:x: \x1b]0;title\x07 \r\u202e" in text
    assert "seen by [/]" in text
    assert not set("\x1b\x07\r\u202e") & set(text)
    assert "#2" not in text


def test_of_many_incidents_the_latest_are_shown_with_their_number() -> None:
    text = shown([incident(number, "E") for number in range(1, 1_001)])
    assert f"the last {INCIDENTS_SHOWN} of 1000" in text
    assert "#1000 " in text
    assert "#900 " not in text


def test_a_hang_is_shown_with_the_places_of_its_ranks() -> None:
    fault = incident(1, "x")
    place = RankPlace("rank 1 is at train.py:7 in step", ("train.py:9 in main",))
    hang = replace(fault.failures[0], cause=Cause("hang", text="no progress"), places=(place,))
    lines = "\n   rank 1 is at train.py:7 in step\n     called from train.py:9 in main\n"
    assert lines in shown([replace(fault, failures=[hang], consequences=[])])
