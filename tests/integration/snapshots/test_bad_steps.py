"""Steps that spoil the state, on three ranks. The right bits are those of the same script under plain torchrun."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
import torch

from support import with_deepspeed
from support.bad_step_jobs import BAD_DATA, Result, train, train_plainly
from support.checkout import PROGRAMS
from support.proofs import size
from support.unchanged_scripts import PRELOAD, WITH_TRANSFORMERS, train_with_faults

pytestmark = [pytest.mark.integration, pytest.mark.proof]

HEALTHY = "scaler,local,diloco,experts"
SKIP = ("--env", "SEAMARK_BAD_STEPS=skip")
NO_HOST = re.compile(r"or the hardware(?! of)")


@pytest.fixture(scope="module")
def plain(tmp_path_factory: pytest.TempPathFactory) -> Result:
    return train_plainly(tmp_path_factory.mktemp("plain"), f"ddp,skipped,{HEALTHY}" + size("", ",fsdp"))


@pytest.mark.parametrize("api", size(["track"], ["track", "wrapped", "live"]))
def test_a_nan_that_comes_once_and_a_flipped_bit_each_cost_one_step(tmp_path: Path, plain: Result, api: str) -> None:
    run = train(tmp_path, api, "ddp", "nan:2:1,flip:6:2")
    assert run.digests("ddp") == plain.digests("ddp")
    # The ranks hear of a flipped bit while they are in the next step.
    assert run.begun_again("ddp") - {7} == {2, 6}
    assert run.incidents == 2
    nan = "step 2 has put NaN or inf into model.layers.0.weight on all ranks, beginning on rank 1"
    flip = "step 6 has made model.layers.0.bias on rank 2 differ from its 2 replicas"
    for what in (nan, flip):
        assert f"{what}, but not when it was computed again. The cause may be" in run.text
    assert "not known" not in run.text


@pytest.mark.parametrize("api", size(["wrapped"], ["track", "wrapped", "live"]))
def test_a_nan_from_the_data_ends_the_job_and_the_checkpoints_are_finite(tmp_path: Path, api: str) -> None:
    run = train(tmp_path, api, "ddp", BAD_DATA, code=3)
    what = "step 6 has put NaN or inf into model.layers.0.weight on all ranks, beginning on rank 1"
    assert f"{what}, also when it was computed again" in run.text
    assert "hardware" not in run.text
    files = sorted((run.out / "ddp").glob("step_*.pt"))
    assert files
    assert files[-1].name <= "step_00000006.pt"
    for state in map(torch.load, files):
        moments = [value for entry in state["optimizer"]["state"].values() for value in entry.values()]
        weights = [weight for name, weight in state["model"].items() if name != "mask"]
        assert all(tensor.isfinite().all() for tensor in weights + moments)


@pytest.mark.long
@pytest.mark.parametrize("api", ["track", "wrapped", "live"])
def test_a_bad_step_is_skipped_if_the_user_asks_for_that(tmp_path: Path, plain: Result, api: str) -> None:
    # After the kill, a live rank gets its state from another host before the ranks agree on earlier bad steps.
    run = train(tmp_path, api, "skipped", f"{BAD_DATA},kill:9:2", *SKIP)
    # call.live gives all ranks the buffers of rank 0.
    ranks = 1 if api == "live" else 3
    assert run.digests("skipped")[:ranks] == plain.digests("skipped")[:ranks]
    assert "also when it was computed again: its update is skipped" in run.text


@pytest.mark.long
def test_healthy_trainings_that_look_bad_are_left_alone(tmp_path: Path, plain: Result) -> None:
    run = train(tmp_path, "track", HEALTHY, "none")
    for kind in HEALTHY.split(","):
        assert run.digests(kind) == plain.digests(kind)
    assert not run.incidents
    assert "computed again" not in run.text


@pytest.mark.parametrize("api", size([], ["track", "live"]))
def test_a_nan_in_one_shard_goes_back_and_blames_no_host(tmp_path: Path, plain: Result, api: str) -> None:
    run = train(tmp_path, api, "fsdp", "shard:4:2")
    assert run.digests("fsdp") == plain.digests("fsdp")
    assert "step 4 has put NaN or inf into model.layers.0.bias on rank 2, but not" in run.text
    assert NO_HOST.search(run.text)


@pytest.mark.parametrize("api", size([], ["track", "live"]))
def test_the_first_and_the_last_step_are_checked_too(tmp_path: Path, plain: Result, api: str) -> None:
    run = train(tmp_path, api, "ddp", "nan:0:0,moment:5:1,flip:11:0")
    assert run.digests("ddp") == plain.digests("ddp")
    assert "step 5 has made optimizer's exp_avg_sq of model.layers.0.bias on rank 1 differ" in run.text
    assert run.incidents == 3


@pytest.mark.parametrize("api", size([], ["track"]))
def test_two_replicas_go_back_after_a_flipped_bit_but_not_in_local_sgd(tmp_path: Path, api: str) -> None:
    plain = train_plainly(tmp_path / "plain", f"ddp,{HEALTHY}", ranks=2)
    run = train(tmp_path / "flip", api, "ddp", "flip:6:1", ranks=2)
    assert run.digests("ddp") == plain.digests("ddp")
    assert "differ between the replicas on the ranks 0 and 1, but not" in run.text
    assert NO_HOST.search(run.text)
    run = train(tmp_path / "healthy", api, HEALTHY, "none", ranks=2)
    assert [run.digests(kind) for kind in HEALTHY.split(",")] == [plain.digests(kind) for kind in HEALTHY.split(",")]
    assert not run.incidents


@pytest.mark.timeout(600)
@pytest.mark.parametrize("kind", size([], ["ddp", pytest.param("zero2", marks=with_deepspeed.needs_deepspeed)]))
def test_an_unchanged_script_saves_no_bad_step(tmp_path: Path, monkeypatch, kind: str) -> None:
    # The record of the unfinished run stays where the job has started.
    monkeypatch.chdir(tmp_path)
    load_file = pytest.importorskip("safetensors.torch").load_file
    script, preload = (WITH_TRANSFORMERS, PRELOAD) if kind == "ddp" else (with_deepspeed.SCRIPT, with_deepspeed.PRELOAD)
    text = train_with_faults(tmp_path, "none", [PROGRAMS / "with_nan.py", script, kind], *preload, code=3)
    assert re.search(r"step 4 has put NaN or inf into [^:]*, but not when it was computed again", text), text
    assert re.search(r"step 9 has put NaN or inf into [^:]*, also when it was computed again", text), text
    (saved,) = (tmp_path / "out/trained").glob("checkpoint-*")
    assert saved.name == "checkpoint-5"
    assert all(weight.isfinite().all() for weight in load_file(saved / "model.safetensors").values())


@with_deepspeed.needs_deepspeed
@pytest.mark.timeout(600)
@pytest.mark.parametrize("kind", size([], ["zero3"]))
def test_deepspeed_skips_a_bad_step(tmp_path: Path, kind: str) -> None:
    command = [PROGRAMS / "with_nan.py", with_deepspeed.SCRIPT, kind]
    text = train_with_faults(tmp_path, "none", command, *with_deepspeed.PRELOAD, *SKIP)
    assert "its update is skipped" in text
    assert NO_HOST.search(text)
