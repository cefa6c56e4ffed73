"""An export has the files that ``save_pretrained`` of transformers and PEFT writes, and these libraries load it."""

from __future__ import annotations

import contextlib
import copy
import json
import types
from pathlib import Path

import pytest
import torch
import transformers
from safetensors.torch import load_file

from seamark._checkpoint_files.marks import CheckpointError
from seamark._state.tracked_state import TrackedState
from seamark._storage.export import SavedModel, export
from seamark._storage.export_plan import plan_export

SIZES = {"vocab_size": 40, "hidden_size": 16, "intermediate_size": 24, "num_hidden_layers": 1, "num_attention_heads": 2}
TOKENS = torch.arange(8)[None]
LINEAR = {"target_modules": ["q_proj", "v_proj"]}
CAUSAL = {"task_type": "CAUSAL_LM"}
METHODS = {
    "lora": ("LoraConfig", LINEAR),
    "dora": ("LoraConfig", LINEAR | CAUSAL | {"use_dora": True}),
    "biases": ("LoraConfig", LINEAR | {"bias": "all"}),
    "whole modules": ("LoraConfig", LINEAR | {"modules_to_save": ["norm", "lm_head"]}),
    "tokens": ("LoraConfig", LINEAR | {"trainable_token_indices": [1, 2]}),
    "embeddings": ("LoraConfig", {"target_modules": ["embed_tokens"]}),
    "ia3": ("IA3Config", {}),
    "lokr": ("LoKrConfig", LINEAR),
    "vera": ("VeraConfig", LINEAR | {"r": 4}),
    "prompt": ("PromptTuningConfig", CAUSAL | {"num_virtual_tokens": 3}),
    "prefix": ("PrefixTuningConfig", CAUSAL | {"num_virtual_tokens": 3}),
}


def llama(**settings):
    torch.manual_seed(0)
    return transformers.LlamaForCausalLM(transformers.LlamaConfig(**SIZES, attention_bias=True, **settings)).eval()


def train_and_export(model: torch.nn.Module, folder: Path, shard_bytes: int = 10**9, change=lambda: None) -> list[str]:
    """Changes the trained weights, and exports a state without the frozen ones. Returns the warnings."""
    state = TrackedState({"model": model}, dict, {id(each) for each in model.parameters() if not each.requires_grad})
    state.packed()
    change()
    for weight in state.state.all_parameters():
        weight.data.add_(torch.randn_like(weight), alpha=0.1)
    saved = SavedModel(types.SimpleNamespace(states=[state.packed()], reading=contextlib.nullcontext), "model")
    plan = plan_export(saved.outline, folder, shard_bytes)
    export(saved, plan, shard_bytes, bool)
    return [*plan.warnings, *saved.warnings]


def check_same_files(exported: Path, saved: Path) -> None:
    def names(folder: Path) -> set[Path]:
        return {path.relative_to(folder) for path in folder.rglob("*.*") if path.suffix != ".md"}

    def settings(path: Path) -> dict:
        found = json.loads(path.read_text())
        return found | {"target_modules": sorted(found.get("target_modules") or ())}

    assert names(exported) == names(saved)
    for name in names(saved):
        if name.suffix == ".json":
            assert settings(exported / name) == settings(saved / name)
        else:
            torch.testing.assert_close(load_file(exported / name), load_file(saved / name), rtol=0, atol=0)


def check_same_logits(loaded, model) -> None:
    assert torch.equal(loaded.eval()(TOKENS).logits, model.eval()(TOKENS).logits)


@pytest.mark.parametrize("wrap", [lambda model: model, torch.compile, lambda model: torch.nn.ModuleDict({"a": model})])
def test_a_model_of_transformers_has_the_files_of_save_pretrained(tmp_path, wrap):
    model = llama(tie_word_embeddings=True).to(torch.bfloat16)
    assert not train_and_export(wrap(model), tmp_path / "export", change=lambda: model.config.update({"later": 1}))
    model.save_pretrained(tmp_path / "saved")
    check_same_files(tmp_path / "export", tmp_path / "saved")


def test_experts_load_from_several_files(tmp_path):
    torch.manual_seed(0)
    model = transformers.MixtralForCausalLM(transformers.MixtralConfig(**SIZES, num_key_value_heads=2))
    assert not train_and_export(model, tmp_path, shard_bytes=5000)
    check_same_logits(transformers.AutoModelForCausalLM.from_pretrained(tmp_path), model)


def test_a_wrapper_with_a_head_of_its_own_keeps_its_keys(tmp_path):
    model = torch.nn.ModuleDict({"body": llama(), "head": torch.nn.Linear(40, 1)})
    train_and_export(model, tmp_path)
    assert load_file(tmp_path / "model.safetensors").keys() == model.state_dict().keys()
    assert not (tmp_path / "config.json").exists()


def test_a_configuration_that_was_there_is_kept(tmp_path):
    (tmp_path / "config.json").write_text("{}")
    assert "config.json was there and is kept" in str(train_and_export(llama(), tmp_path))
    assert (tmp_path / "config.json").read_text() == "{}"


@pytest.mark.parametrize("method", METHODS)
def test_an_adapter_has_the_files_of_save_pretrained(tmp_path, method):
    peft = pytest.importorskip("peft")
    kind, settings = METHODS[method]
    model = peft.get_peft_model(llama(), getattr(peft, kind)(**copy.deepcopy(settings)))
    assert not train_and_export(model, tmp_path / "export")
    model.save_pretrained(tmp_path / "saved", save_embedding_layers=False)
    check_same_files(tmp_path / "export", tmp_path / "saved")
    check_same_logits(peft.PeftModel.from_pretrained(llama(), tmp_path / "export"), model)


def test_each_adapter_has_its_folder_even_with_the_name_of_a_layer(tmp_path):
    peft = pytest.importorskip("peft")
    model = peft.get_peft_model(llama(), peft.LoraConfig(**LINEAR))
    model.add_adapter("self_attn", peft.LoraConfig(r=3, target_modules=["q_proj"]))
    model.base_model.set_adapter(["default", "self_attn"])
    assert not train_and_export(model, tmp_path / "export")
    model.set_adapter("self_attn")
    check_same_logits(peft.PeftModel.from_pretrained(llama(), tmp_path / "export/self_attn"), model)
    model.set_adapter("default")
    check_same_logits(peft.PeftModel.from_pretrained(llama(), tmp_path / "export"), model)


def test_an_adapter_of_add_adapter_loads_in_peft(tmp_path):
    peft = pytest.importorskip("peft")
    model = llama()
    model.add_adapter(peft.LoraConfig(**LINEAR), "mine")
    assert not train_and_export(model, tmp_path)
    check_same_logits(peft.PeftModel.from_pretrained(llama(), tmp_path), model)


def test_a_prompt_that_an_encoder_computes_is_exported_as_a_state_dict(tmp_path):
    peft = pytest.importorskip("peft")
    config = peft.PromptEncoderConfig(**CAUSAL, num_virtual_tokens=3, encoder_hidden_size=8)
    assert "have its state_dict" in str(train_and_export(peft.get_peft_model(llama(), config), tmp_path))
    assert "prompt_encoder.default.embedding.weight" in load_file(tmp_path / "model.safetensors")


def test_no_adapter_is_written_outside_of_the_export(tmp_path):
    peft = pytest.importorskip("peft")
    model = peft.get_peft_model(llama(), peft.LoraConfig(**LINEAR), adapter_name=str(tmp_path / "other"))
    with pytest.raises(CheckpointError, match="outside of the export"):
        train_and_export(model, tmp_path / "export")
