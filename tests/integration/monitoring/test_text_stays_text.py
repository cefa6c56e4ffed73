"""What users, scripts and file systems call things appears as plain text: it steers no terminal and no parser."""

from __future__ import annotations

import json
import os
import pty
import subprocess
import sys
from pathlib import Path

import pytest

from seamarkd.views.text import printable_json
from support.standalone import SEAMARK
from support.suite import Suite, suite

pytestmark = [pytest.mark.suite]

ODD = "100% a;b c#d'e[red]%(x)s"
HOSTILE = "\x1b[31m\x1b]0;title\x07[red]:x:[/]\r\u202eabc\njob  succeeded"
"""Colour, a terminal's title, markup, an emoji's code, the beginning of the line, right to left, a row of its own."""
STEERS = "\x1b\x07\r\u202e"
SCRIPT = """
import sys
print("said " + sys.argv[1], flush=True)
print("\\x1b[32mgreen\\x1b[0m", flush=True)
raise ValueError(sys.argv[1])
"""


def on_a_terminal(made: Suite, *arguments: str) -> str:
    """What a command prints where a person sees it."""
    ours, theirs = pty.openpty()
    command = [sys.executable, "-m", "seamarkd.cli", *arguments]
    said = b""
    with subprocess.Popen(command, env=made.env | {"TERM": "xterm", "COLUMNS": "400"}, stdout=theirs, stderr=theirs):
        os.close(theirs)
        while True:
            try:
                said += os.read(ours, 65_536)
            except OSError:
                break
    os.close(ours)
    return said.decode().replace("\r\n", "\n")


def test_hostile_text_is_plain_text_everywhere(directory: Path) -> None:
    """Also the names of the suite's directories."""
    script = directory / "train.py"
    script.write_text(SCRIPT)
    with suite(directory / ODD, agents=1) as made:
        made.wait_healthy()
        options = (
            "--nproc-per-node",
            "1",
            "--max-restarts",
            "0",
            "--name",
            "odd",
            "--independent",
            "--preload",
            "none",
        )
        said = made.command("run", "--quiet", *options, str(script), HOSTILE, code=1)
        assert "ValueError" in said
        assert not set(STEERS) & set(said)
        made.command("drain", "host", "--reason", HOSTILE)
        for command in (("status",), ("status", "--json"), ("why", "odd"), ("why", "odd", "--json"), ("events", "odd")):
            printed = made.command(*command, code=None)
            assert not set(STEERS) & set(printed), command
            assert "\njob  succeeded" not in printed, command

        shown = on_a_terminal(made, "logs", "odd")
        assert "\x1b[32mgreen\x1b[0m" in shown, "colours stay"
        assert "\x1b]" not in shown
        assert "\u202e" not in shown
        assert all(line.startswith("[rank 0] ") for line in shown.splitlines())
        command = [*SEAMARK, "logs", "odd"]
        piped = subprocess.run(command, env=made.env, capture_output=True, check=True).stdout
        assert f"said {HOSTILE}".encode() in piped.replace(b"\n[rank 0] ", b"\n"), "a pipe gets the bytes"

        for log in (made.state / "log").glob("*.log"):
            for line in log.read_text().splitlines():
                assert line[:2] == "20", f"one line for each record: {log.name}: {line}"
                assert not set(STEERS) & set(line)


def test_json_has_the_same_data_without_what_steers_a_terminal() -> None:
    text = json.dumps({"text": HOSTILE + "é\x9b"}, ensure_ascii=False)
    assert not set(STEERS + "\x9b") & set(printable_json(text))
    assert "é" in printable_json(text)
    assert json.loads(printable_json(text)) == json.loads(text)
