"""Megatron-Core has the bits of torchrun, with ``track`` and with ``--auto-resume``. This needs megatron-core."""

from __future__ import annotations

import importlib.util
import re
from pathlib import Path

import pytest

from seamark._base.user_code import is_users_file
from support.checkout import PROGRAMS
from support.proofs import size
from support.standalone import standalone, torchrun
from support.unchanged_scripts import WITH_FAULTS, check_same_training, record_report, train_plainly
from support.verifying import verify

pytestmark = [
    pytest.mark.skipif(importlib.util.find_spec("megatron") is None, reason="needs megatron-core"),
    pytest.mark.gpus(2),
    pytest.mark.timeout(1500),
]

SCRIPTS = PROGRAMS / "megatron_core"
FORMS = {"with_track.py": (), "own_loop.py": ("--auto-resume",)}
PRELOAD = ("--preload", "numpy,torch,torch._dynamo,megatron.core.models.gpt.gpt_layer_specs")
"""Cheaper for two cores than a spare process for each rank that imports these."""
NAMES = (
    "get_all_rng_states", "bucket_groups", "expert_parallel_bucket_groups", "enable_forward_pre_hook",
    "disable_forward_pre_hook", "remove_forward_pre_hook_handles", "ddp_config", "overlap_param_gather",
    "param_gather_handle", "param_gather_dispatched",
)  # fmt: skip
"""All that Seamark needs of Megatron."""


@pytest.fixture(autouse=True)
def _environment(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(home)
    monkeypatch.setenv("PYTHONPATH", str(SCRIPTS), prepend=":")
    monkeypatch.setenv("CUBLAS_WORKSPACE_CONFIG", ":4096:8")
    monkeypatch.setenv("TORCHDYNAMO_DISABLE", "1")
    # Otherwise the import of Megatron starts the driver, and no worker can be forked after it.
    monkeypatch.setenv("PYTORCH_NVML_BASED_CUDA_CHECK", "1")


def train(home: Path, faults: str, form: str, kind: str, *, ranks: int, code: int) -> str:
    """The terminal's text."""
    options = ("--nproc-per-node", str(ranks), *PRELOAD, *FORMS[form])
    arguments = (str(home / "out"), faults, str(SCRIPTS / form), *kind.split())
    with standalone(home, *options, script=WITH_FAULTS, arguments=arguments) as run:
        assert run.finish(600.0) == code, run.text() + run.logs()
        record_report(run)
        return " ".join(run.text().split())


@pytest.mark.gpus(4)
@pytest.mark.proof
@pytest.mark.parametrize(
    ("form", "kind"),
    size(
        [("own_loop.py", "pipeline overlap"), ("with_track.py", "tensor")],
        [(form, kind) for form in FORMS for kind in ("pipeline overlap", "tensor", "tensor pipeline")],
    ),
)
def test_kills_and_a_new_run_change_no_step(home: Path, form: str, kind: str) -> None:
    """The ranks that the model leaves over are replicas, which divide the optimizer among them."""
    faults = "backward:2,update:4,evaluation:6,term:8"
    terminal = train(home, faults, form, kind, ranks=4, code=143)
    assert len(list((home / "out").glob("fault_*"))) == 4, terminal
    assert terminal.count("note:") == terminal.count("auto-resume is attached") == (form == "own_loop.py"), terminal
    if kind != "tensor pipeline":
        assert "can't be resharded for the current 2" in train(home, faults, form, kind, ranks=2, code=3)
    assert "the training continues from" in train(home, faults, form, kind, ranks=4, code=0)
    plain = train_plainly(home / "plain", [SCRIPTS / "own_loop.py", *kind.split()], ranks=4, timeout=600.0)
    check_same_training(home / "out", plain, ranks=4)


@pytest.mark.parametrize(("form", "kind"), [("own_loop.py", "tensor"), ("with_track.py", "overlap")])
def test_verify_finds_equal_bits(home: Path, form: str, kind: str) -> None:
    code, output = verify(home, "--nproc-per-node", "2", *FORMS[form][:1], *PRELOAD, SCRIPTS / form, kind)
    assert (code, "EQUAL bit by bit" in output) == (0, True), output


@pytest.mark.gpus(4)
def test_new_objects_go_on_with_each_kind_of_optimizer(home: Path) -> None:
    kinds = ("fp16", "fp32", "whole tensor", "whole fp32", "pipeline chunks overlap early", "experts")
    output = torchrun(SCRIPTS / "new_objects.py", str(home), *kinds, ranks=4, timeout=900.0)
    assert output.count("equal: ") == 4 * len(kinds), output


def test_the_job_trains_without_each_name_and_says_what_is_unknown_or_not_tested(home: Path) -> None:
    with standalone(home, "--auto-resume", *PRELOAD, script=SCRIPTS / "missing_names.py", arguments=NAMES) as run:
        assert run.finish(600.0) == 0, run.text() + run.logs()
        terminal = " ".join(run.text().split())
    for begin in ("this training runs without auto-resume", "snapshots may lack some state"):
        pattern = rf"{begin}, because Seamark does not know a part of Megatron-Core \S+ \([^)]*?(\w+)'?\)"
        assert re.findall(pattern, terminal) == list(NAMES), terminal
    untested = "Megatron-Core 0.99.0 (not tested), the loop of Megatron-LM (not tested):"
    assert untested in next(home.rglob("rank_0.log")).read_text()
    assert terminal.count("note:") - terminal.count("auto-resume is attached") == 2 * len(NAMES), terminal


def test_in_a_checkout_only_the_loops_around_the_model_count_as_the_users(home: Path) -> None:
    """The position in the data is kept by the ``next()`` in the third file."""
    files = ("core/transformer/transformer_block.py", "training/training.py", "core/rerun_state_machine.py")
    assert [is_users_file(str(home / "megatron" / file)) for file in files] == [False, True, True]
