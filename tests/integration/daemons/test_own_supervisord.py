"""The daemons run under a user's own supervisord, with the configuration that the manual gives."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

from support.checkout import ROOT
from support.standalone import descendants_of, wait_for
from support.suite import Suite

pytestmark = pytest.mark.suite

BIN = Path(sys.executable).parent


def configuration(home):
    page = (ROOT / "docs/operate/operations.md").read_text()
    (text,) = re.findall(r"^```ini\n(\[supervisord\].*?)^```", page, re.MULTILINE | re.DOTALL)
    text = text.replace("/opt/seamark/share/seamark", str(ROOT)).replace("/opt/seamark/bin", str(BIN))
    return text.replace("/var/log/seamark", str(home))


def test_a_job_runs_and_the_commands_for_daemons_say_who_controls_them(tmp_path):
    suite = Suite(tmp_path, private=True)
    (tmp_path / "own.conf").write_text(configuration(tmp_path))
    (tmp_path / "script.py").write_text("print('it runs')")
    command = [BIN / "supervisord", "--nodaemon", "--configuration", "own.conf"]
    with subprocess.Popen(command, cwd=tmp_path, env=suite.env, stdout=subprocess.DEVNULL) as supervisord:
        try:
            wait_for("the daemons", lambda: " 0/2" in suite.command("status", code=None), 60.0)
            assert "it runs" in suite.command("run", "--preload", "none", str(tmp_path / "script.py"))
            for words in (["down"], ["restart", "agent"]):
                assert "use the supervisorctl of their supervisord" in suite.command(*words, code=1)
        finally:
            supervisord.terminate()
    assert "nothing is running" in suite.command("down")
    wait_for("the processes to end", lambda: not descendants_of(str(tmp_path)), 20.0)
