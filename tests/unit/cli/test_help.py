"""The two pages of help of ``seamark`` and of ``seamark run``."""

from __future__ import annotations

import re

import click
import pytest
from click.testing import CliRunner

import seamark
from seamark._base import job_settings
from seamarkd.cli.main import COMMANDS, cli
from seamarkd.cli.run.command import run


def printed(*words):
    result = CliRunner().invoke(cli, words, prog_name="seamark")
    assert result.exit_code == 0, result.output
    return result.output


def options_of(command):
    options = [param for param in command.params if isinstance(param, click.Option) and not param.hidden]
    return {name for option in options for name in (*option.opts, *option.secondary_opts)}


@pytest.mark.parametrize("words", [["--help"], ["-h"], ["run", "--help"], ["run", "-h"]])
def test_the_summary_fits_on_a_screen_and_begins_with_auto_resume(words):
    lines = printed(*words).splitlines()
    assert len(lines) <= 50
    assert max(map(len, lines)) <= 80
    assert "--auto-resume" in lines[2]
    assert any("--help-all" in line for line in lines)


def test_the_summaries_name_only_what_exists():
    assert set(re.findall(r"^  (--[\w-]+)", printed("run", "--help"), re.MULTILINE)) <= options_of(run)
    declared = {getattr(value, "name", None) for value in vars(job_settings).values()}
    assert set(re.findall(r"SEAMARK_\w+", printed("run", "--help"))) <= declared
    rows = re.findall(r"^  ([a-z, ]+?)  +[A-Z]", printed("--help"), re.MULTILINE)
    assert {"run", "up", "down"} <= {name for row in rows for name in row.split(", ")} <= COMMANDS.keys()


def test_help_all_has_each_option_of_run_in_a_group():
    grouped, _, others = printed("run", "--help-all").partition("\nOther options:")
    rows = re.compile(r"^  (-\S.*?)(?:  |$)", re.MULTILINE)
    in_groups = set(re.findall(r"-[\w-]+", " ".join(rows.findall(grouped))))
    assert options_of(run) - in_groups == {"--print-completion", "--help-all"}
    assert len(rows.findall(others)) == 3


def test_help_all_has_each_command_in_a_group_with_its_whole_sentence():
    grouped, _, others = printed("--help-all").partition("\nOther options:")
    assert set(re.findall(r"^  ([a-z]+)  ", grouped, re.MULTILINE)) == COMMANDS.keys()
    assert "..." not in grouped.partition("\n")[2]
    assert "Exit codes:" in others


def test_the_package_and_the_command_have_the_same_version():
    assert re.fullmatch(r"\d+\.\d+\.\d+(\.dev\d+)?", seamark.__version__)
    assert printed("--version") == f"seamark, version {seamark.__version__}\n"
