"""Finished runs that stay: where the next run goes, which command is skipped, and ``seamark checkpoints``."""

import os
from pathlib import Path

import click
import pytest
from click.testing import CliRunner

from seamark._auto.record import directory, finished, names
from seamark._auto.sync.lists import ListName, OutputEntry, OutputList, Shelf, digest_of
from seamarkd.cli.main import cli
from seamarkd.cli.run.kept_files import compile_cache_variables, finished_run, keep_variables, output_variables
from seamarkd.remote.errors import CommandError

ARGV, ENV = ["/code/train.py", "--lr", "1"], {"SEAMARK_AUTO_RESUME": "seed"}


def stored_run(path, *hosts, is_finished=True):
    path.mkdir(parents=True)
    for host, files in enumerate(hosts):
        shelf, outputs = Shelf(str(path), host), OutputList()
        for name, data in files.items():
            shelf.store.put(f"data/{digest_of(data)}", data)
            outputs.entries[name] = OutputEntry("file", 0o644, 10**18, len(data), (digest_of(data),))
        shelf.write(ListName(1, len(hosts), 0, 5), outputs)
    (path / "loop-1").mkdir()
    for ending in ("pt", "done") * (not is_finished):
        (path / f"loop-1/step_00000005.{ending}").touch()
    if is_finished:
        finished.mark(str(path))
    return path


def command(*words):
    result = CliRunner().invoke(cli, ["checkpoints", *map(str, words)], standalone_mode=False, catch_exceptions=False)
    return result.return_value, result.output


@pytest.mark.parametrize(
    ("runs", "current"),
    [
        ({}, ""),
        ({"": False}, ""),
        ({"": True}, ".2"),
        ({"": True, ".2": False}, ".2"),
        ({".9": True, ".10": True}, ".11"),
    ],
)
def test_a_run_never_continues_in_the_directory_of_a_finished_one(tmp_path, runs, current):
    for ending, is_finished in runs.items():
        stored_run(tmp_path / f"_seamark-1{ending}", is_finished=is_finished)
    assert finished.current(f"{tmp_path}/_seamark-1") == f"{tmp_path}/_seamark-1{current}"


@pytest.mark.parametrize(
    ("environ", "is_kept"),
    [({}, False), ({"SEAMARK_CHECKPOINT_DIR": "d"}, True), ({"SEAMARK_KEEP_FINISHED": "1"}, True),
     ({"SEAMARK_CHECKPOINT_DIR": "d", "SEAMARK_KEEP_FINISHED": "0"}, False)],
)  # fmt: skip
def test_which_runs_stay(environ, is_kept):
    assert finished.is_kept(environ) == is_kept


def test_only_a_command_whose_last_run_has_finished_is_skipped(tmp_path):
    assert not finished_run(ARGV, ENV, str(tmp_path))
    first = stored_run(tmp_path / names.identity_of(ARGV, ENV))
    assert os.path.samefile(finished_run(ARGV, ENV, str(tmp_path)), first)
    assert not finished_run([*ARGV, "--other"], ENV, str(tmp_path))
    # Nothing says that the whole shell script has succeeded.
    assert not finished_run(ARGV, ENV | {"SEAMARK_COMMAND": "1"}, str(tmp_path))
    stored_run(Path(f"{first}.2"), is_finished=False)
    assert not finished_run(ARGV, ENV, str(tmp_path))


@pytest.mark.parametrize(
    "call",
    [
        lambda: finished_run(ARGV, ENV, None),
        lambda: finished_run(ARGV, {}, "/saves"),
        lambda: compile_cache_variables(ENV, None, True),
        lambda: compile_cache_variables({}, "/saves", True),
        lambda: keep_variables({}, True),
        lambda: output_variables(ENV, None, None, ["out"], [], []),
        lambda: output_variables(ENV, "/saves", None, [], ["a:b"], []),
    ],
)
def test_an_option_that_is_invalid_or_could_have_no_effect_is_refused(call):
    with pytest.raises(click.UsageError):
        call()


def test_the_files_of_all_hosts_are_downloaded_and_none_is_replaced(tmp_path):
    first = {"./log": b"0", "./same": b"s", "/scratch/best": b"b", "./mine": b"run", "./../escaped": b"x"}
    stored_run(tmp_path / "saves/_seamark-1", first, {"./log": b"1", "./same": b"s"})
    (target := tmp_path / "files").mkdir()
    (target / "mine").write_bytes(b"user")
    code, text = command("download", tmp_path / "saves", target)
    found = {str(path.relative_to(target)): path.read_bytes() for path in target.rglob("*") if path.is_file()}
    assert found == {"log": b"0", "host-1/log": b"1", "same": b"s", "scratch/best": b"b", "mine": b"user"}
    assert (code, "mine is not written" in text, (tmp_path / "escaped").exists()) == (1, True, False)
    assert "has finished, and has 7 stored files" in command("list", tmp_path / "saves")[1]


def test_only_the_named_run_is_deleted_and_an_unfinished_one_only_on_request(tmp_path):
    done, running = stored_run(tmp_path / "_seamark-1"), stored_run(tmp_path / "_seamark-1.2", is_finished=False)
    (tmp_path / "model.pt").touch()
    for location, words in ((tmp_path, "choose one"), (running, "has not finished"), (tmp_path / "x", "has no run")):
        with pytest.raises(CommandError, match=words):
            command("delete", location)
    command("delete", done)
    assert directory.exists(str(running))
    command("delete", "--unfinished", tmp_path)
    assert os.listdir(tmp_path) == ["model.pt"]
