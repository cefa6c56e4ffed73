"""``-m torchtitan.train`` has the bits of torchrun with ``--auto-resume``, whenever a rank is killed."""

from __future__ import annotations

import contextlib
import importlib.metadata
import itertools
import json
import pickle
import re
import types
from pathlib import Path

import pytest
import torch
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save

from support.checkout import PROGRAMS
from support.standalone import standalone, torchrun
from support.unchanged_scripts import (
    WITH_FAULTS,
    check_same_training,
    record_report,
    steps_by_process,
    train_plainly,
    train_with_faults,
)
from support.verifying import verifying
from support.with_torchtitan import PRELOAD, RECIPES, VERSION, assets_in, needs_torchtitan, titan

pytestmark = [
    needs_torchtitan,
    pytest.mark.gpus(2),
    pytest.mark.timeout(1200),
]
only_0_3 = pytest.mark.skipif(VERSION != "0.3.0", reason="needs torchtitan 0.3.0")
only_0_4 = pytest.mark.skipif(VERSION != "0.4.0", reason="needs torchtitan 0.4.0")

FAULTS = "backward:2,update:5,evaluation:6,save:8,save:12"
"""In a step, where the data begins again, in a validation, in a save, and in the last save, of the model alone."""

SIZES = {"dp_world_size": 2, "dp_rank": 1, "max_context_length": 16, "num_tokens_per_microbatch": 32}
"""For a loader of 0.4."""


@pytest.fixture(scope="module", autouse=True)
def _assets(tmp_path_factory):
    with assets_in(tmp_path_factory.mktemp("assets")):
        yield


@pytest.fixture(scope="module")
def plain(tmp_path_factory, _assets):
    return train_plainly(tmp_path_factory.mktemp("plain"), titan("fsdp"))


def content_of(leaf: object) -> object:
    if isinstance(leaf, torch.Tensor):
        return leaf.numpy().tobytes()
    # The state of a loader is a pickle, and the order of its keys differs from run to run.
    return pickle.loads(leaf) if isinstance(leaf, bytes) else leaf


def count_notes(terminal: str) -> int:
    return terminal.count("note:") + terminal.count("Not restored")


def check_same_files(out: Path, plain: Path) -> None:
    """The checkpoints have the same content, and the logs have the same losses for the same steps."""
    names = [sorted(path.name for path in (run / "outputs/checkpoint").iterdir()) for run in (out, plain)]
    assert names == [["step-12", "step-4", "step-8"]] * 2
    for name in names[0]:
        states = []
        for run in (out, plain):
            dcp_to_torch_save(run / "outputs/checkpoint" / name, run / "whole.pt")
            leaves, _ = torch.utils._pytree.tree_flatten_with_path(torch.load(run / "whole.pt", weights_only=False))
            states.append({path: content_of(leaf) for path, leaf in leaves})
        assert [path for path in states[0] | states[1] if states[0].get(path) != states[1].get(path)] == [], name
    losses, expected = (set((run / "losses.txt").read_text().splitlines()) for run in (out, plain))
    assert losses == expected
    assert {int(line.split()[2]) for line in losses if line.startswith("validate")} == {1, 3, 6, 9, 12}
    assert not (out / "outputs/_seamark").exists()


def test_faults_change_no_step_no_validation_and_no_checkpoint(home: Path, plain: Path) -> None:
    terminal = train_with_faults(home, FAULTS, titan("fsdp"), *PRELOAD, timeout=800.0)
    check_same_training(home / "out", plain)
    check_same_files(home / "out", plain)
    assert count_notes(terminal) == 1, terminal
    assert "auto-resume is attached to Trainer (torchtitan" in terminal
    assert "not tested" not in terminal


def test_the_same_command_continues_at_the_step_of_a_sigterm(home: Path, plain: Path) -> None:
    train_with_faults(home, "term:5", titan("fsdp"), *PRELOAD, code=143)
    terminal = train_with_faults(home, "term:5", titan("fsdp"), *PRELOAD)
    assert check_same_training(home / "out", plain) == [0]
    check_same_files(home / "out", plain)
    assert "outputs/_seamark or use --from-scratch" in terminal


def test_a_replay_loads_none_of_the_runs_own_checkpoints(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HIDDEN_STATE", "1")
    terminal = train_with_faults(home, "update:6", titan("fsdp"), *PRELOAD, timeout=600.0)
    assert "falls back to a replay from step 0" in terminal
    plain = train_plainly(home / "plain", titan("fsdp"))
    assert steps_by_process(home / "out", 0)[-1:] == steps_by_process(plain, 0)
    check_same_files(home / "out", plain)


def test_tensor_parallelism_and_a_loader_with_a_worker_survive_two_faults_between_checkpoints(home: Path) -> None:
    terminal = train_with_faults(home, "evaluation:6,backward:7", titan("tensor_parallel"), *PRELOAD, timeout=600.0)
    plain = train_plainly(home / "plain", titan("tensor_parallel"))
    check_same_training(home / "out", plain)
    check_same_files(home / "out", plain)
    assert count_notes(terminal) == 1, terminal


def test_one_line_in_the_recipe_of_a_pipeline_replaces_the_flag(home: Path) -> None:
    """After a kill and a SIGTERM under Seamark, torchrun finishes the training."""
    arguments = (str(home / "out"), "update:3,term:6", *titan("pipeline_with_one_line"))
    with standalone(home, "--nproc-per-node", "2", *PRELOAD, script=WITH_FAULTS, arguments=arguments) as run:
        assert run.finish(600.0) == 143, run.text() + run.logs()
        record_report(run)
        assert count_notes(run.text()) == 1, run.text()
    train_plainly(home / "out", titan("pipeline_with_one_line"))
    plain = train_plainly(home / "plain", titan("pipeline"))
    assert check_same_training(home / "out", plain)[1:] == [0]
    check_same_files(home / "out", plain)


@only_0_4
def test_an_update_that_runs_no_hooks_has_snapshots_and_keeps_its_learning_rates(home: Path) -> None:
    """The recipe imitates a CUDA graph, which simulated GPUs lack. It has no checkpointer."""
    terminal = train_with_faults(home, "backward:4,update:8", titan("captured_optimizer"), *PRELOAD, timeout=600.0)
    check_same_training(home / "out", train_plainly(home / "plain", titan("captured_optimizer")))
    # By default, each rank of torchtitan writes a log with the time in its name. That needs no note.
    assert count_notes(terminal) == 1, terminal
    assert "CUDA graphs (not tested), torch.compile (not tested):" in next(home.rglob("rank_0.log")).read_text()


def test_without_any_one_of_its_names_the_trainer_trains_with_one_note(tmp_path: Path) -> None:
    torchrun(PROGRAMS / "titan_without_names.py", str(tmp_path), RECIPES[VERSION], ranks=1, timeout=600.0)
    results = json.loads((tmp_path / "names.json").read_text())
    assert "auto-resume is attached" in results.pop("")["notes"][0]
    assert {"CheckpointManager._should_save", "CheckpointManager._find_load_step"} < results.keys()
    for name, result in results.items():
        assert (result["updates"], len(result["notes"])) == (1, 1), (name, result)
        assert "runs without auto-resume" in result["notes"][0], name
        assert f"has no {name.rpartition('.')[2]}" in result["notes"][0], name


@only_0_3
@pytest.mark.parametrize(("is_stream", "is_shuffled"), [(True, True), (True, False), (False, True)])
def test_only_a_shuffled_stream_has_a_buffer_that_is_lost(is_stream: bool, is_shuffled: bool) -> None:
    import datasets
    from torchtitan.hf_datasets import DatasetConfig, text_datasets

    from seamark._auto.trainers.torchtitan.streams import has_shuffle_buffer

    data = datasets.Dataset.from_dict({"text": [*"abcd"]})
    data = data.to_iterable_dataset() if is_stream else data
    data = (data.shuffle(seed=1) if is_shuffled else data).map(dict)
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(text_datasets.DATASETS, "own", DatasetConfig("", lambda _: data, str))
        config = text_datasets.HuggingFaceTextDataLoader.Config(dataset="own")
        loader = config.build(dp_world_size=2, dp_rank=0, tokenizer=None, seq_len=4, local_batch_size=1)
    assert has_shuffle_buffer(loader) == (is_stream and is_shuffled)


@only_0_3
@pytest.mark.parametrize("start_method", ["fork", "spawn"])
def test_a_worker_reports_the_position_of_each_batch_and_the_one_that_it_has_loaded(recipes, start_method: str) -> None:
    from torchtitan.components.tokenizer import HuggingFaceTokenizer

    from seamark._auto.trainers.torchtitan.streams import true_positions

    words = HuggingFaceTokenizer.Config().build(tokenizer_path=recipes.ASSETS)

    def new_loader(workers: int):
        config = recipes.HuggingFaceTextDataLoader.Config(dataset="stream", num_workers=workers)
        return config.build(dp_world_size=1, dp_rank=0, tokenizer=words, seq_len=16, local_batch_size=2)

    expected = [labels for _, labels in itertools.islice(new_loader(0), 3)]
    state = {}
    # The second loader is lost before its first batch.
    for count in (1, 0, 2):
        loader = new_loader(1)
        loader.multiprocessing_context = start_method
        with true_positions(loader):
            loader.load_state_dict(state)
            for _, labels in itertools.islice(loader, count):
                assert torch.equal(labels, expected.pop(0))
            state = loader.state_dict()


@pytest.fixture
def recipes(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.syspath_prepend(PROGRAMS)
    # The import replaces this function, and later tests need torch's.
    monkeypatch.setattr(torch.nn.functional, "rms_norm", torch.nn.functional.rms_norm)
    return importlib.import_module(RECIPES[VERSION])


@only_0_4
def test_a_buffer_that_is_lost_is_found_behind_a_grain_loader(recipes) -> None:
    from torchtitan.components.tokenizer import HuggingFaceTokenizer

    from seamark._auto.trainers.torchtitan.streams import has_shuffle_buffer

    source = recipes.STREAM.build()
    source._dataset = source._dataset.shuffle(seed=1)
    config = recipes.loader(types.SimpleNamespace(build=lambda: source))
    words = HuggingFaceTokenizer.Config().build(tokenizer_path=recipes.ASSETS)
    with contextlib.closing(config.build(tokenizer=words, **SIZES)) as loader:
        assert has_shuffle_buffer(loader)


@only_0_4
@pytest.mark.parametrize("most_documents", [None, 16])
@pytest.mark.parametrize("packing", ["ConcatThenSplitPackingConfig", "FirstFitPackingConfig"])
@pytest.mark.parametrize("source", ["INDEXED", "STREAM"])
def test_a_grain_loader_goes_on_exactly_from_each_position(
    recipes, source: str, packing: str, most_documents: int | None
) -> None:
    """Each batch comes from a new loader, so that one state follows from another, through several epochs."""
    from torchtitan.components import data, tokenizer

    from seamark._auto.trainers.torchtitan.streams import has_shuffle_buffer
    from seamark._state.encoding import from_bytes, to_bytes
    from seamark._state.state_dicts import from_builtin, to_builtin

    config = recipes.loader(getattr(recipes, source), streaming_shuffle_buffer_size=5, max_num_documents=most_documents)
    config.dataset = getattr(data, packing)(dataset=config.dataset.dataset)
    words = tokenizer.HuggingFaceTokenizer.Config().build(tokenizer_path=recipes.ASSETS)
    with contextlib.closing(config.build(tokenizer=words, **SIZES)) as whole:
        assert not has_shuffle_buffer(whole)
        state = whole.state_dict()
        for number, expected in enumerate(itertools.islice(whole, 16)):
            with contextlib.closing(config.build(tokenizer=words, **SIZES)) as loader:
                # The second time is a fault before the first batch.
                for _ in range(2):
                    loader.load_state_dict(from_builtin(from_bytes(to_bytes(to_builtin(state))), loader.state_dict()))
                    state = loader.state_dict()
                assert torch.equal(next(iter(loader)).labels, expected.labels), number
                state = loader.state_dict()


def test_verify_finds_equal_bits(home: Path) -> None:
    recipe = "fsdp" if VERSION == "0.3.0" else "defaults"
    with verifying(home, "--nproc-per-node", "2", "--auto-resume", *PRELOAD, *titan(recipe)) as process:
        output, _ = process.communicate(timeout=900.0)
    assert process.returncode == 0, output
    assert "EQUAL bit by bit" in output
    assert output.count("1 step repeated") + output.count("0 steps repeated") == 3, output


def test_an_idle_step_stays_within_its_calls(tmp_path: Path) -> None:
    script = {"script": PROGRAMS / "counted_module.py", "arguments": tuple(titan("forty_steps")[1:])}
    with standalone(tmp_path, "--auto-resume", prefix=("env", "--chdir", str(tmp_path)), **script) as run:
        assert run.finish(600) == 0, run.text()
        assert "auto-resume is attached" in run.text()
        calls = int(re.findall(r"fewest calls: (\d+)", run.logs())[0])
    print(f"torchtitan: {calls} Python calls")
    assert 0 < calls <= 30
