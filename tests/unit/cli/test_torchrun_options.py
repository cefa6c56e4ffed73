"""``seamark run`` takes the command line of torchrun."""

from __future__ import annotations

import argparse
import shlex
import sys
from pathlib import Path

import click
import pytest
from click.testing import CliRunner
from torch.distributed.run import config_from_args, get_args_parser

from seamark._torch import nccl
from seamarkd.cli.main import cli
from seamarkd.cli.run import workers
from seamarkd.cli.run.command import run
from seamarkd.cli.run.shown_ranks import STDERR, STDOUT, ShownRanks, Streams
from seamarkd.cli.run.torchrun_options import TorchrunOptions, common_name, full_name, given_options, notes
from seamarkd.cli.run.workers import on_nodes, on_this_host, worker_environment
from seamarkd.config.slots import Gpus
from support.torchrun_commands import COMMANDS, Command


@pytest.mark.parametrize("command", COMMANDS, ids=lambda command: command.line)
def test_a_command_for_torchrun_means_the_same(command: Command) -> None:
    words = shlex.split(command.line.format(host=1, port=29500))
    theirs, unknown = get_args_parser().parse_known_args([word for word in words if word != "--use_env"])
    if unknown:
        pytest.skip(f"the installed torchrun has no {unknown[0]}")
    with run.make_context("run", words) as ours:
        given, nodes = given_options(), ours.params["nnodes"]
        stem = Path(ours.params["script"]).stem
        job = common_name(given, nodes[1], stem, ours.params["master_port"])
        lines = notes(given.ignored, common_job=bool(job))
    assert ours.params["script"] == theirs.training_script
    assert list(ours.params["arguments"]) == theirs.training_script_args
    assert ours.params["module"] == theirs.module
    assert ours.params["nproc_per_node"] == (command.workers or "auto")
    assert nodes == command.nodes
    assert job == command.job.format(port=29500)
    named = [name for line in lines for name in line.split(" not needed: ")[0].split() if name.startswith("--")]
    assert sorted(name.rstrip(",") for name in named) == sorted(command.notes)


def test_every_option_of_torchrun_is_known() -> None:
    with run.make_context("run", ["x.py"]) as context:
        known = {full_name(name.lstrip("-")) for param in run.params for name in param.opts} | {"h", "help"}
        flags = {full_name(param.opts[0].lstrip("-")): getattr(param, "is_flag", False) for param in run.params}
    assert context is not None
    for action in get_args_parser()._actions:
        for name in action.option_strings:
            assert full_name(name.lstrip("-")) in known, name
            if name.startswith("--") and not isinstance(action, argparse._HelpAction) and full_name(name[2:]) in flags:
                assert flags[full_name(name[2:])] == (action.nargs == 0), name


def test_the_pet_variables_of_torchrun_are_the_defaults_of_options(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in {
        "NNODES": "2:3",
        "NPROC_PER_NODE": "4",
        "MAX_RESTARTS": "7",
        "MASTER_PORT": "23456",
        "MASTER_ADDR": "head-0",
        "NODE_RANK": "1",
        "STANDALONE": "0",
        "TEE": "3",
        "NO_PYTHON": "0",
    }.items():
        monkeypatch.setenv(f"PET_{name}", value)
    with run.make_context("run", ["--nproc-per-node", "5", "x.py"]) as context:
        given = given_options()
    assert (context.params["nnodes"], context.params["nproc_per_node"]) == ((2, 3), 5)
    assert (context.params["max_restarts"], context.params["master_port"]) == (7, 23456)
    assert not context.params["standalone"]
    assert given == TorchrunOptions(
        tee=Streams(3), master_addr="head-0", node_rank=1, ignored=("master_addr", "node_rank")
    )


def test_the_ranks_python_may_come_from_a_variable(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    def python(*words: str) -> str:
        with run.make_context("run", [*words, "x.py"]) as context:
            return str(context.params["python"])

    assert python() == sys.executable
    monkeypatch.setenv("PATH", str(tmp_path))
    (tmp_path / "python3.12").symlink_to("/bin/true")
    monkeypatch.setenv("PYTHON_EXEC", "python3.12")
    assert python() == str(tmp_path / "python3.12")
    monkeypatch.chdir(tmp_path)
    assert python("--python", "./python3.12") == str(tmp_path / "python3.12")
    assert python("--python", "/only/on/the/nodes") == "/only/on/the/nodes"


def test_an_empty_filter_selects_all_local_ranks() -> None:
    with run.make_context("run", ["--tee", "3", "--local-ranks-filter", "", "x.py"]):
        assert given_options().local_ranks_filter is None


@pytest.mark.parametrize(
    ("words", "why"),
    [
        (["--nproc-per-node", "all"], "write a number, gpu, cpu, auto or xpu"),
        (["--nproc-per-node", "0"], "write a number, gpu, cpu, auto or xpu"),
        (["--tee", "4"], "such as 0:3,1:2"),
        (["--local-ranks-filter", "0,x"], "such as 0,1"),
        (["--no-python", "--module"], "contradict each other"),
        (["--nnodes", "2", "--standalone"], "--standalone has one node"),
    ],
)
def test_a_wrong_value_is_refused_with_an_example_of_a_correct_one(words: list[str], why: str) -> None:
    found = CliRunner().invoke(cli, ["run", *words, __file__])
    assert found.exit_code == 2
    assert why in " ".join(found.output.replace("│", " ").split())


def test_standalone_overrides_the_variables_of_an_outer_launcher(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PET_NNODES", "2")

    def refusal(*words: str) -> str:
        found = CliRunner().invoke(cli, ["run", *words, "missing.py"])
        return " ".join(found.output.replace("│", " ").split())

    assert "missing.py: no such script" in refusal("--standalone")
    assert "--standalone has one node" in refusal("--standalone", "--nnodes", "2")
    monkeypatch.setenv("PET_STANDALONE", "1")
    assert "--standalone has one node" in refusal()


def test_a_job_has_no_common_name_unless_an_option_gives_one() -> None:
    assert common_name(TorchrunOptions(), 4, "train", 29500) == ""
    assert common_name(TorchrunOptions(rdzv_id="none", rdzv_endpoint="[::1]:29400"), 4, "train", None) == (
        "train--1-29400"
    )
    assert common_name(TorchrunOptions(rdzv_id="../runs/a b"), 4, "train", None) == "runs-a-b"
    assert common_name(TorchrunOptions(node_rank=0), 4, "train", None) == "train-127.0.0.1-29500"


@pytest.mark.parametrize(
    ("kind", "gpus", "count"),
    [("gpu", Gpus(8, 4), 4), ("auto", Gpus(8, 8), 8), ("auto", Gpus(), 6), ("cpu", Gpus(8, 8), 6), ("gpu", Gpus(), 0)],
)
def test_a_standalone_job_gets_a_worker_for_each_gpu_or_processor_of_this_host(
    kind: str, gpus: Gpus, count: int
) -> None:
    if count:
        assert on_this_host(kind, gpus, 6) == count  # type: ignore[arg-type]
    else:
        with pytest.raises(click.UsageError, match="no GPU"):
            on_this_host(kind, gpus, 6)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("kind", "slots", "min_nodes", "visible", "count"),
    [
        ("gpu", [8, 8, 4], 2, None, 8),
        ("gpu", [8, 4, 8], 3, None, 4),
        ("auto", [8], 2, None, 8),
        ("gpu", [8, 8], 2, "0,1", 2),
        ("cpu", [8, 8], 2, "0,1", 8),
        ("auto", [8, 8], 2, "", 8),
        ("gpu", [8, 8], 2, "", 0),
        ("gpu", [], 2, None, 0),
    ],
)
def test_a_job_of_a_suite_gets_as_many_workers_as_enough_nodes_have_slots(
    kind: str, slots: list[int], min_nodes: int, visible: str | None, count: int
) -> None:
    env = {} if visible is None else {"CUDA_VISIBLE_DEVICES": visible}
    if count:
        assert on_nodes(kind, slots, min_nodes, env) == count  # type: ignore[arg-type]
    else:
        with pytest.raises(click.UsageError, match="write a number"):
            on_nodes(kind, slots, min_nodes, env)  # type: ignore[arg-type]


def test_tee_and_the_filter_choose_the_printed_ranks_and_their_prefix() -> None:
    def shown(tee: str, only: frozenset[int] | None = None, **more: str) -> list[str | None]:
        streams = Streams.TYPE.convert(tee, None, None)
        ranks = ShownRanks(streams, Streams(3), only, workers=2, role="trainer", hostname="a", **more)
        return [ranks.prefix(rank, STDOUT) for rank in range(4)]

    assert shown("3") == ["[trainer0]:", "[trainer1]:", "[trainer0]:", "[trainer1]:"]
    assert shown("0:3,1:0") == ["[trainer0]:", None, "[trainer0]:", None]
    assert shown("3", frozenset({1}), template="${hostname}:${rank}: ${x}") == [None, "a:1: ${x}", None, "a:3: ${x}"]
    assert shown("0") == [None] * 4


@pytest.mark.parametrize(
    "options",
    ["", "-t 1", "-r 2", "-r 3 -t 0:1,1:2", "-r 1:1", "--local-ranks-filter 1", "-t 3 --local-ranks-filter 0,2"],
)
def test_the_same_streams_are_printed_as_by_torchrun(options: str, tmp_path: Path) -> None:
    words = [*options.split(), "--log-dir", str(tmp_path), "--nproc-per-node", "3", "x.py"]
    logs = config_from_args(get_args_parser().parse_args(words))[0].logs_specs
    assert logs is not None
    theirs = logs.reify({rank: {} for rank in range(3)})
    with run.make_context("run", words):
        ours = given_options().shown_ranks(3)
    for stream, files, tee in (
        (STDOUT, theirs.stdouts, theirs.tee_stdouts),
        (STDERR, theirs.stderrs, theirs.tee_stderrs),
    ):
        expected = [f"[default{rank}]:" if rank in tee else None if files[rank] else "" for rank in range(3)]
        assert [ours.prefix(rank, stream) for rank in range(3)] == expected


def test_workers_get_the_variables_that_torchrun_sets() -> None:
    def made(**environ: str) -> dict[str, str]:
        return worker_environment(environ, ["A=b=c"], role="trainer", virtual_local_rank=False)

    assert made() == {
        "A": "b=c",
        "ROLE_NAME": "trainer",
        "TORCHELASTIC_USE_AGENT_STORE": "False",
    }
    assert made(SEAMARK_VIRTUAL_LOCAL_RANK="1") == made()
    assert nccl.settings(made())["TORCH_NCCL_ASYNC_ERROR_HANDLING"] == "0", "restarts in process need it"
    with pytest.raises(click.UsageError, match="number 1 has no ="):
        worker_environment({}, ["secret"], role="", virtual_local_rank=False)


@pytest.mark.parametrize("kind", ["gpu", "auto"])
def test_torch_counts_the_gpus_that_a_job_may_use(kind, tmp_path, monkeypatch) -> None:
    """The host has eight device files, of which a cgroup allows two."""
    (tmp_path / "torch.py").write_text("class cuda:\n    device_count = lambda: 2\n")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    monkeypatch.setattr(workers, "find_gpus", lambda _: Gpus(8, 8))
    assert workers.count_workers(kind, 1, None, sys.executable, standalone=True) == 2
