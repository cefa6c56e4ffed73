"""``seamark run --drill`` kills a rank once for a run, as no failure, or says why it does not."""

from __future__ import annotations

import json
import re
import subprocess
from pathlib import Path

import pytest

from support.checkout import PROGRAMS
from support.failure_suite import ADAPTERS, TIMEOUT, job_of, results, run_job, spans
from support.proofs import size
from support.standalone import SEAMARK, standalone
from support.unchanged_scripts import train_plainly

pytestmark = pytest.mark.timeout(900)

SCRIPT = PROGRAMS / "drilled.py"
KILLED = "was killed on purpose"


@pytest.fixture(autouse=True)
def without_gpus(monkeypatch) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")


@pytest.mark.proof
@pytest.mark.parametrize("name", size(["custom"], ["custom", "track", "transformers", "lightning"]))
def test_a_drill_repeats_eight_steps_and_is_no_failure(tmp_path: Path, name: str) -> None:
    adapter, out = ADAPTERS[name], tmp_path / "out"
    options, script = job_of(adapter, out, "none")
    with standalone(tmp_path, *options, "--drill", "--max-restarts", "0", **script) as run:
        assert run.finish(TIMEOUT) == 0, run.text() + run.logs()
        terminal, (incident,) = run.text(), run.incidents()
        why, report = (
            subprocess.run([*SEAMARK, *command], env=run.env, capture_output=True, text=True, check=True).stdout
            for command in (["why", run.name], ["report", "--json"])
        )
    assert terminal.count("Seamark kills rank 1 on purpose") == terminal.count(KILLED) == 1, terminal
    assert re.search(r"resumed from step \d+; lost [^;]*; checked [89] repeated steps: identical", terminal), terminal
    assert not re.search("SIGKILL|lost \\(|Traceback|warning|no drill|without its drill", terminal), terminal
    assert [failure["cause"]["kind"] for failure in incident["failures"]] == ["injected"]
    assert f"drill: rank 1 {KILLED}" in why
    assert '"drill"' in report, report

    plain = train_plainly(tmp_path / "plain", adapter.reference or adapter.command, timeout=TIMEOUT)
    assert results(out) == results(plain)
    first, second = spans(out, plain, 1)
    assert first.stop - second.start == 8


@pytest.mark.long
def test_neither_a_later_failure_nor_a_later_job_repeats_the_drill(tmp_path: Path) -> None:
    adapter, out, faults = ADAPTERS["custom"], tmp_path / "out", "update:14,term:30"
    adapter = adapter._replace(options=(*adapter.options, "--drill"))
    first = run_job(tmp_path / "1", adapter, out, faults, code=143)
    assert first.count(KILLED) == first.count("killed by SIGKILL") == 1, first
    second = run_job(tmp_path / "2", adapter, out, faults)
    assert second.count("there is no drill, because an earlier job of this run had --drill") == 1, second
    assert not re.search(f"{KILLED}|without its drill", second), second


@pytest.mark.long
def test_a_drill_that_differs_is_followed_by_a_replay(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setenv("HIDDEN_STATE", "1")
    adapter = ADAPTERS["custom"]
    adapter = adapter._replace(options=(*adapter.options, "--drill", "--max-restarts", "0"))
    terminal = run_job(tmp_path, adapter, tmp_path / "out", "none")
    assert terminal.count("falls back to a replay") == 1, terminal
    assert "failed rank's log" not in terminal


def drilled(home: Path, variant: str, *options: str) -> str:
    """Returns the terminal's text of a job that succeeds."""
    script = {"script": SCRIPT, "arguments": (variant,), "prefix": ("env", "--chdir", str(home))}
    with standalone(home, "--nproc-per-node", "2", "--drill", *options, **script) as run:
        assert run.finish(TIMEOUT) == 0, run.text() + run.logs()
        return " ".join(run.text().split())


@pytest.mark.long
def test_two_loops_get_one_drill_which_leaves_the_failure_rate_alone(tmp_path: Path) -> None:
    terminal = drilled(tmp_path, "two loops", "--auto-resume", "--restart-policy", "min-healthy")
    assert terminal.count(KILLED) == 1, terminal
    assert json.loads((tmp_path / "failures.json").read_text()) == [0, 0]


@pytest.mark.long
@pytest.mark.parametrize(
    ("variant", "options", "text"),
    [
        ("short", ["--auto-resume"], "the job has ended without its drill"),
        ("two loops", [], "the job has ended without its drill"),
        ("internal error", ["--auto-resume"], "there is no drill, because the run is not protected"),
        ("stream", ["--auto-resume"], "there is no drill, because snapshots lack the file steps.gz"),
        ("wrapper", [], "there is no drill, because the script uses seamark.Wrapper"),
    ],
)
def test_the_terminal_says_once_that_there_is_no_drill(
    tmp_path: Path, variant: str, options: list[str], text: str
) -> None:
    terminal = drilled(tmp_path, variant, *options)
    assert text in terminal
    assert len(re.findall("no drill|without its drill", terminal)) == 1, terminal
    assert "no restart)" in terminal
