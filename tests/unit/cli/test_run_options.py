"""What ``seamark run`` takes: names, and a file of operational parameters whose mistakes are told by file and field."""

from __future__ import annotations

import json
from pathlib import Path

import click
import pytest
from click.testing import CliRunner

from seamark._protocol.messages import FailurePattern
from seamark._runtime_config import RuntimeConfig
from seamarkd.cli.main import cli
from seamarkd.cli.run.runtime_file import read_runtime
from seamarkd.cli.verify.command import verify
from seamarkd.config.settings import SettingsError
from seamarkd.errors import StateError

TOML = """
oom_retries = 4

[[failure_patterns]]
regex = 'disk \\d+ is full$'
kind = "transient"
"""


def test_a_runtime_config_gives_parameters_and_failure_patterns(tmp_path: Path) -> None:
    file = tmp_path / "retries.toml"
    file.write_text(TOML)
    runtime, patterns = read_runtime(file)
    assert RuntimeConfig.from_dict(json.loads(runtime)) == RuntimeConfig(oom_retries=4)
    assert patterns == [FailurePattern(r"disk \d+ is full$", "transient")]
    file = tmp_path / "retries.json"
    file.write_text(json.dumps(RuntimeConfig(max_delay=5).to_dict()))
    assert json.loads(read_runtime(file)[0])["max_delay"] == 5.0


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("oom_retrys = 4", "did you mean oom_retries"),
        ("max_delay = -1\noom_retries = true", "max_delay: must be a number of seconds"),
        ("oom_retries = ", "Invalid value"),
        ("failure_patterns = 3", "must be a list of tables"),
        ("failure_patterns = 3\noom_retrys = 4", "did you mean oom_retries"),
        ("[[failure_patterns]]\nregex = '('\nkind = 'oom'", "is not a valid regular expression"),
        ("[[failure_patterns]]\nregex = 'x'\nkind = 'zoom'", "is not a failure kind"),
        ("[[failure_patterns]]\nregexp = 'x'", "regexp"),
    ],
)
def test_a_mistake_in_a_runtime_config_is_reported_with_the_file(tmp_path: Path, text: str, why: str) -> None:
    file = tmp_path / "retries.toml"
    file.write_text(text)
    with pytest.raises(SettingsError) as caught:
        read_runtime(file)
    assert why in str(caught.value)
    assert str(file) in str(caught.value)


MISTAKES = """
oom_retrys = 4

[[failure_patterns]]
regex = '('
kind = "zoom"

[[failure_patterns]]
regexp = "x"

[[failure_patterns]]
regex = "fine"
kind = "transient"

[[failure_patterns]]
regex = "y*"
kind = "transient"
"""


def test_of_several_mistakes_each_is_named_with_its_key_and_number(tmp_path: Path) -> None:
    file = tmp_path / "retries.toml"
    file.write_text(MISTAKES)
    with pytest.raises(SettingsError) as caught:
        read_runtime(file)
    named = [line.removeprefix(f"--runtime-config {file}: ").split(": ")[0] for line in caught.value.problems]
    assert sorted(named) == [
        "'oom_retrys'",
        "failure_patterns[0].kind",
        "failure_patterns[0].regex",
        "failure_patterns[1]",
        "failure_patterns[3].regex",
    ]


@pytest.mark.parametrize(("name", "text"), [("r.toml", "oom_retries = 7 # é\r\n"), ("r.JSON", '{"oom_retries": 7}')])
def test_a_runtime_config_that_was_saved_on_windows_is_read(tmp_path: Path, name: str, text: str) -> None:
    file = tmp_path / name
    file.write_bytes(text.encode("utf-8-sig"))
    assert RuntimeConfig.from_dict(json.loads(read_runtime(file)[0])).oom_retries == 7


def test_a_missing_runtime_config_is_reported_by_name(tmp_path: Path) -> None:
    with pytest.raises(SettingsError, match=r"retries.toml: No such file"):
        read_runtime(tmp_path / "retries.toml")


@pytest.mark.parametrize("name", ["a" * 181, "é" * 91, "a" * 300])
def test_a_name_that_no_directory_or_rank_can_have_is_refused_in_a_sentence(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    """Names of files end at 255 bytes, and a rank's has the job's in it."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    script = tmp_path / "train.py"
    script.write_text("")
    for command in (["run", "--standalone", "--name", name, str(script)], ["run", "--name", name, str(script)]):
        with pytest.raises(click.UsageError, match="a name can have at most 180 bytes"):
            cli.main(command, standalone_mode=False)
    for command in (["why", name], ["manifest", name], ["logs", name]):
        with pytest.raises(StateError, match="the name of a job can have at most 180 bytes"):
            cli.main(command, standalone_mode=False)


def test_options_may_have_underscores_as_with_torchrun() -> None:
    found = CliRunner().invoke(cli, ["run", "--standalone", "--nproc_per_node=2", "--max_restarts", "3", "no_such.py"])
    assert "no_such.py: no such script" in found.output


def test_verify_passes_on_the_options_of_run_but_not_the_real_checkpoint_directory(tmp_path: Path) -> None:
    with verify.make_context("verify", ["--max-restarts", "3", "--checkpoint-dir", str(tmp_path), "x.py"]) as context:
        assert context.meta["seamarkd.cli.verify.command"] == ["--max-restarts=3"]
