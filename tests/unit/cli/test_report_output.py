"""What ``seamark report`` prints."""

from __future__ import annotations

import csv
import io
import json
from datetime import datetime
from pathlib import Path

import pytest
from click.testing import CliRunner
from rich.console import Console

from seamark._protocol.messages import FaultCost, JobTime
from seamarkd.cli.main import cli
from seamarkd.cli.show.report import from_this_host
from seamarkd.cli.show.report_output import as_csv, as_csv_text, as_json, as_tables
from seamarkd.common.json_records import to_json
from seamarkd.coordinator.storage.sqlite import Database
from seamarkd.views.accounts import Accounts, By, beginning, grouped

NOON = datetime(2026, 3, 1, 12).timestamp()
LONG = "train_a_large_model_with_many_layers-3f2a91c7"
ACCOUNTS = Accounts(
    NOON,
    "",
    [
        JobTime(LONG, "ada", "1", NOON, 8, 60.0, 90_000.0, 800.0, 300.0, 200.0, 100.0, 50.0),
        JobTime("=cmd()", "", "2", NOON, 1, productive=1_000.0),
    ],
    [
        FaultCost(LONG, "ada", "1", NOON, "SIGKILL", "killed by SIGKILL", "gpu-07.rack-12.example.com", 3, 250.0, 10),
        FaultCost(LONG, "ada", "1", NOON + 60, "hang", "=1+1", "gpu-08", 4, 50.0, -1, 2),
        FaultCost("=cmd()", "", "2", NOON + 70, "SIGKILL", "", "gpu-08", 0, 0.5, 0),
    ],
)


def drawn(accounts: Accounts, by: By | None = None) -> str:
    console = Console(width=80, file=io.StringIO())
    console.print(as_tables(accounts, by))
    return console.file.getvalue()  # type: ignore[attr-defined, no-any-return]


@pytest.mark.parametrize("by", [None, "host", "job", "user", "cause"])
def test_the_tables_fit_a_terminal_and_have_the_totals(by: By | None) -> None:
    text = drawn(ACCOUNTS, by)
    assert max(map(len, text.splitlines())) <= 80, text
    assert "rank-hours" in text
    assert ["total", "25.7", "100.0"] in [line.split() for line in text.splitlines()], text
    assert "0.1" in text.splitlines()[-1] if by else "4 failures cost 0.1 rank-hours" in text


@pytest.mark.parametrize(
    ("by", "expected"),
    [
        ("host", [("gpu-08", 3), ("gpu-07.rack-12.example.com", 1)]),
        ("cause", [("SIGKILL", 2), ("hang", 2)]),
        ("job", [(LONG, 3), ("=cmd()", 1)]),
        ("user", [("ada", 3), ("unknown", 1)]),
    ],
)
def test_the_groups_begin_with_the_worst(by: By, expected: list[tuple[str, int]]) -> None:
    assert [(group.name, group.faults) for group in grouped(ACCOUNTS, by)] == expected


def test_a_value_that_begins_like_a_formula_stays_text() -> None:
    rows = list(csv.DictReader(io.StringIO(as_csv(ACCOUNTS, None))))
    assert [(row["job"], row["text"], row["steps"]) for row in rows] == [
        (LONG, "killed by SIGKILL", "10"),
        (LONG, "'=1+1", ""),
        ("'=cmd()", "", "0"),
    ]
    assert [row["job"] for row in csv.DictReader(io.StringIO(as_csv(ACCOUNTS, "job")))] == [LONG, "'=cmd()"]
    for text in ("=1", "+1", "-1", "@SUM(1)", " =1"):
        assert as_csv_text(text) == f"'{text}"
    assert as_csv_text("a=1") == "a=1"
    assert as_csv_text("\t=é\x1b[2J\r\n\x9b") == r"\t=é\x1b[2J\r\n\x9b"


def test_json_has_all_records() -> None:
    found = json.loads(as_json(ACCOUNTS, "host"))
    assert (len(found["times"]), len(found["faults"]), len(found["groups"])) == (2, 3, 2)
    assert sum(found["total"]["seconds"].values()) == 92_450.0
    assert found["faults"][1]["steps"] == -1


def test_since_takes_a_duration_or_a_date() -> None:
    now = datetime(2026, 3, 8, 12)
    assert beginning("7d", now) == datetime(2026, 3, 1, 12)
    assert beginning("2026-03-01", now) == datetime(2026, 3, 1)
    for text in ("", "7", "yesterday", "7 d"):
        answer = CliRunner().invoke(cli, ["report", "--since", text])
        assert answer.exit_code != 0
        assert "write 12h, 7d or 4w, or a date" in answer.output


def test_a_host_without_jobs_is_told_how_to_begin(tmp_path: object) -> None:
    daemons = ("LIGHTHOUSE_ADDRESS", "LIGHTHOUSE_EVENTS", "COORDINATOR_ADDRESS")
    env = {f"SEAMARK_{name}": f"ipc://{tmp_path}/{name}" for name in daemons}
    env |= {"XDG_RUNTIME_DIR": f"{tmp_path}/r", "XDG_STATE_HOME": f"{tmp_path}/s"}
    answer = CliRunner().invoke(cli, ["report"], env=env)
    assert answer.output.startswith("no job has run since "), answer.output
    assert "seamark run starts one" in answer.output


def test_a_damaged_file_costs_only_its_own_records(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    jobs = tmp_path / "seamark" / "standalone"
    for name in ("bad", "good"):
        (jobs / name).mkdir(parents=True)
    (jobs / "bad" / "manifest.db").write_text("no database" * 100)
    with Database(jobs / "good" / "manifest.db") as database:
        database.save_accounts({f"{int(NOON):012d}/t/run/0": to_json(JobTime("good", "", "run", NOON))}, NOON)
    found = from_this_host(tmp_path, NOON)
    assert [record.job for record in found.times] == ["good"]
    assert f"omits {jobs}/bad/manifest.db: " in capsys.readouterr().err
