"""A loop of ``seamark.track`` is part of Seamark: its faults and hangs restart it at once, and are explained."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from support.checkout import PROGRAMS
from support.standalone import SEAMARK, TORCH, Standalone, standalone
from support.torch_versions import NAMES_GLOO_COLLECTIVES

pytestmark = pytest.mark.integration


@contextmanager
def job(home: Path, faults: list[str], *options: str, wrapped: bool = False) -> Iterator[Standalone]:
    arguments = (str(home / "out"), str(2 * len(faults) + 3), ",".join(faults), *["wrapped"] * wrapped)
    options = (*TORCH, "--nproc-per-node", "2", *options)
    with standalone(home, *options, script=PROGRAMS / "watched_loop.py", arguments=arguments) as run:
        assert run.finish() == 0, run.text() + run.logs()
        yield run


def shown(run: Standalone, *command: str) -> str:
    env = {**run.env, "COLUMNS": "200"}
    return subprocess.run([*SEAMARK, *command], env=env, capture_output=True, text=True, check=True).stdout


def test_more_faults_than_max_restarts_are_survived_without_pauses_and_are_explained(tmp_path: Path) -> None:
    faults = ["raise", "raise", *["kill"] * 10]
    with job(tmp_path, faults, "--max-restarts", "2") as run:
        text = run.text()
        assert not any(words in text for words in ("warning", "seamark.Wrapper", "are restarted in")), text
        assert "ValueError: a bad batch" in text
        assert "by peer" not in run.logs()
        causes = [[failure["cause"]["text"] for failure in incident["failures"]] for incident in run.incidents()]
        assert causes == [["exited with code 1: ValueError: a bad batch"]] * 2 + [["killed by SIGKILL"]] * 10
        why = shown(run, "why", "job", "--incident", "12")
        assert "interrupted 12 times" in why
        assert "all processes were restarted" in why
        assert "pause: " in why
        assert ": rank 1 from the host's memory; rank 0 from the memory of another host, 1 step repeated" in why
        costs = json.loads(shown(run, "report", "--json"))["faults"]
        assert [(cost["state_source"], cost["steps"]) for cost in costs] == [("other host", 1)] * len(faults)


def test_hangs_are_found_and_explained_without_the_wrapper(tmp_path: Path) -> None:
    with job(
        tmp_path,
        ["hang", "section", "stop", "hang"],
        "--env",
        "SEAMARK_DEADLOCK_TIMEOUT=2",
        "--env",
        "SEAMARK_WAIT_TIMEOUT=2",
    ) as run:
        hang, section, stop, again = (incident["failures"][0] for incident in run.incidents())
        missed = "all_reduce" if NAMES_GLOO_COLLECTIVES else "the collective number"
        for failure in (hang, section, again):
            assert failure["rank"] == 1
            assert f"rank 1 is waited for: it has not joined {missed}" in failure["places"][0]["text"]
            assert failure["awaited"] == [1]
            assert "in load_batch" in failure["places"][0]["text"]
        assert "no rank makes progress" in hang["cause"]["text"]
        assert "has been in section 'load'" in section["cause"]["text"]
        assert stop["rank"] == 1
        assert "stopped by a signal" in stop["cause"]["text"]
        assert "seamark: rank 1: ended, because the job hangs; all threads" in run.logs()


@pytest.mark.long
def test_the_source_of_the_state_is_shown_after_a_restart_in_process(tmp_path: Path) -> None:
    with job(tmp_path, ["raise"], wrapped=True) as run:
        why = shown(run, "why", "job")
        assert "1 step repeated" in why
        assert "state: rank 1 from the host's memory; rank 0 from" in why
        assert "other host" in shown(run, "report")
