"""What ranks have to say reaches the terminal: notes, the reason of an abort, and failed saves."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest
from standalone import standalone

from seamarkd.coordinator.notes import LONGEST_NOTE, MORE, MOST_NOTES
from seamarkd.exit_codes import ABORTED

TWO_RANKS = ("--nproc-per-node", "2", "--preload", "none")


def written(directory: Path, source: str) -> Path:
    (directory / "script.py").write_text(source)
    return directory / "script.py"


def notes(terminal: str) -> list[str]:
    return [line.removeprefix("note: ") for line in terminal.splitlines() if line.startswith("note: ")]


def test_each_note_is_printed_once_and_in_order_also_from_a_replacement_and_at_the_end(tmp_path: Path) -> None:
    source = """
import os, pathlib, signal
from seamark.notices import tell_user

killed = pathlib.Path(__file__).with_name("killed")
for number in range(20):
    tell_user(f"number {number}")
    if number == 9 and os.environ["RANK"] == "1" and not killed.exists():
        killed.touch()
        os.kill(os.getpid(), signal.SIGKILL)
os._exit(0)
"""
    with standalone(tmp_path, *TWO_RANKS, "--independent", script=written(tmp_path, source)) as run:
        assert run.finish() == 0
        assert notes(run.text()) == [f"number {number}" for number in range(20)]


def test_notes_are_limited_in_number_and_length(tmp_path: Path) -> None:
    source = "from seamark.notices import tell_user\nfor n in range(70): tell_user(f'{n} ' + 'x' * 20_000 * (n == 0))"
    with standalone(tmp_path, *TWO_RANKS, script=written(tmp_path, source)) as run:
        assert run.finish() == 0
        printed = notes(run.text())
    assert len(printed[0]) <= LONGEST_NOTE
    assert printed[MOST_NOTES:] == [MORE]


@pytest.mark.parametrize(
    "setting",
    [
        "pass",
        "logging.basicConfig()",
        "logging.basicConfig(filename=os.devnull)",
        "logging.basicConfig(level=logging.ERROR)",
        "logging.getLogger('seamark').disabled = True",
    ],
)
def test_without_daemons_a_note_is_on_stderr_once_however_the_script_logs(setting: str) -> None:
    source = (
        f"import logging, os\nfrom seamark.notices import tell_user\n{setting}\ntell_user('look'); tell_user('look')"
    )
    done = subprocess.run([sys.executable, "-c", source], capture_output=True, text=True, check=True)
    assert done.stderr.count("look") == 1


def test_the_reason_of_an_abort_is_printed_whole(tmp_path: Path) -> None:
    reason = " ".join(f"cause{number}" for number in range(400))
    source = f"""
import os, time, seamark
from seamark.inprocess.exceptions import RestartAbort

@seamark.Wrapper()
def train():
    while os.environ["RANK"] == "0":
        time.sleep(0.01)
    raise RestartAbort({reason!r})

train()
"""
    with standalone(tmp_path, *TWO_RANKS, script=written(tmp_path, source)) as run:
        assert run.finish() == ABORTED
        assert f"rank 1 asked for the end of the job: {reason} (" in run.text()
