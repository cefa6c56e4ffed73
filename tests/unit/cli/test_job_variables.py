"""``seamark run`` checks a job's variables, and spells them so that daemons of any release read the same values."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

import click
import pytest

from seamark._base.unknown_variables import DAEMON_SECTIONS, unknown_variables
from seamarkd.cli.options import LocalPath, PathOrBucket
from seamarkd.cli.run.workers import worker_environment
from seamarkd.config.loading import VARIABLES
from seamarkd.config.settings import SECTIONS
from support.checkout import ROOT


def submitted(*assignments: str, **environ: str) -> dict[str, str]:
    return worker_environment(environ, assignments, role="", virtual_local_rank=False)


@pytest.mark.parametrize("setting", ["SAVE_EVERY=soon", "KEPT_SAVES=0", "HOST_TIMEOUT=0", "ACCEPT_DIFFERENCE=maybe"])
def test_an_invalid_value_is_refused_before_a_rank_starts(setting):
    with pytest.raises(click.UsageError, match=f"SEAMARK_{setting} is not .*: set it to"):
        submitted(f"SEAMARK_{setting}")


def test_each_unknown_variable_gets_one_warning_without_its_value(capsys):
    submitted("SEAMARK_SECRT=hunter2", SEAMARK_SECRT="x", SEAMARK_LOG_LEVLE="x", seamark_save_every="1", PATH="/bin")
    assert capsys.readouterr().err.splitlines() == [
        "warning: SEAMARK_LOG_LEVLE: no such setting; did you mean SEAMARK_LOG_LEVEL?",
        "warning: SEAMARK_SECRT: no such setting; did you mean SEAMARK_SECRET?",
        "warning: seamark_save_every: no such setting; did you mean SEAMARK_SAVE_EVERY?",
    ]


@pytest.mark.parametrize("name", ["IDLE_TIMEOUT", "PLAIN_SAVE_AT_SIGTERM", "CTRL_C", "SAVE_WHILE_WAITING"])
def test_a_variable_that_resembles_no_setting_gets_no_suggestion(name):
    (warning,) = unknown_variables({f"SEAMARK_{name}": "1"})
    assert warning.endswith("the changelog has its successor")


def test_the_variables_of_a_kubernetes_service_get_no_warning():
    of_service = {
        "SEAMARK_PORT": "tcp://10.0.0.1:29712",
        "SEAMARK_HEAD_PORT": "tcp://10.0.0.1:29712",
        "SEAMARK_HEAD_PORT_29712_TCP_PROTO": "tcp",
        "SEAMARK_HEAD_SERVICE_HOST": "10.0.0.1",
        "SEAMARK_SERVICE_PORT_WEB": "80",
    }
    assert unknown_variables(submitted(**of_service), VARIABLES) == []


def test_each_variable_that_seamark_or_its_manual_names_is_known():
    search = ["git", "grep", "-ohE", r"\bSEAMARK_[A-Z_]+", "client", "daemons", "conf", "docs", "examples", "scripts"]
    search.append(":!*migrations/*")  # They name the variables that were deleted.
    names = subprocess.check_output(search, cwd=ROOT, text=True).split()
    assert "SEAMARK_STATE_DICT" in names
    assert unknown_variables(dict.fromkeys(names, "1"), VARIABLES) == []


def test_a_rank_without_daemons_leaves_their_sections_alone():
    assert sorted(DAEMON_SECTIONS) == sorted(map(str.upper, SECTIONS))
    (warning,) = unknown_variables({"SEAMARK_AGENT_SLOTS": "2", "SEAMARK_KEPT_SAVE": "2"})
    assert re.match("SEAMARK_KEPT_SAVE: .* SEAMARK_KEPT_SAVES", warning)


def test_the_paths_of_options_expand_the_home_directory(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    assert PathOrBucket().convert("~/runs", None, None) == str(tmp_path / "runs")
    assert LocalPath(path_type=Path).convert("~/logs", None, None) == tmp_path / "logs"
