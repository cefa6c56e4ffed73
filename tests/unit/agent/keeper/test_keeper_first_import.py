"""Variables that a script sets before it imports torch, in a forked worker."""

from __future__ import annotations

import os
from types import SimpleNamespace

import pytest

from seamarkd.agent.keeper.imports import preload
from seamarkd.agent.keeper.imports.first_import import APPLY, no_effect_warning, sort_changes, threads_asked_for

SETTINGS = ("torch._dynamo.config", "torch._inductor.config")
READERS = {
    "HOME": {"triton.knobs"},
    "HF_HOME": {"huggingface_hub.constants"},
    "TORCH_COMPILE_DISABLE": {"torch._dynamo.config"},
    "TORCH_COMPILE_DEBUG": {"torch", "torch._inductor.config"},
    "TORCHINDUCTOR_CACHE_DIR": {"torch._dynamo.package"},
    "TORCH_FAKE_TENSOR_DEBUG": {"torch._subclasses.fake_tensor"},
}


@pytest.mark.parametrize(
    ("name", "value", "parts", "settings", "no_effect"),
    [
        ("OMP_NUM_THREADS", "2", {"threads"}, set(), False),
        ("MKL_NUM_THREADS", "2", {"threads"}, set(), False),
        ("OMP_PROC_BIND", "true", set(), set(), True),
        ("KMP_DUPLICATE_LIB_OK", "TRUE", set(), set(), False),
        ("MKL_DYNAMIC", "false", set(), set(), True),
        ("MKL_VERBOSE", "1", set(), set(), False),
        ("CUDA_VISIBLE_DEVICES", "0", set(), set(), False),
        ("CUBLAS_WORKSPACE_CONFIG", ":4096:8", set(), set(), False),
        ("NCCL_DEBUG", "INFO", set(), set(), False),
        ("TORCH_NCCL_ASYNC_ERROR_HANDLING", "1", set(), set(), False),
        ("GLOO_SOCKET_IFNAME", "lo", set(), set(), False),
        ("PYTORCH_CUDA_ALLOC_CONF", "expandable_segments:True", {"allocator"}, set(), False),
        ("PYTORCH_CUDA_ALLOC_CONF", "backend:cudaMallocAsync", {"allocator"}, set(), True),
        ("TORCH_LOGS", "graph_breaks", {"logs"}, set(), False),
        ("TORCH_DISTRIBUTED_DEBUG", "DETAIL", {"debug level"}, set(), False),
        ("PYTORCH_JIT", "0", {"jit"}, set(), False),
        ("TORCH_CPP_LOG_LEVEL", "INFO", set(), set(), True),
        ("TORCH_COMPILE_DISABLE", "1", set(), {"torch._dynamo.config"}, False),
        ("TORCH_COMPILE_DEBUG", "1", {"logs"}, {"torch._inductor.config"}, False),
        ("TORCHINDUCTOR_CACHE_DIR", "/tmp/c", set(), set(), False),
        ("TORCH_FAKE_TENSOR_DEBUG", "1", set(), set(), True),
        ("HF_HOME", "/data", set(), set(), True),
        ("HOME", "/data", set(), set(), False),
        ("PYTHONHASHSEED", "1", set(), set(), False),
        ("EXPERIMENT", "7", set(), set(), False),
    ],
)
def test_each_changed_variable_is_either_applied_or_reported_as_without_effect(
    name: str, value: str, parts: set[str], settings: set[str], *, no_effect: bool
) -> None:
    found = sort_changes({name: value}, READERS, SETTINGS)
    assert (found.parts.keys(), found.settings.keys()) == (parts, settings)
    assert found.no_effect == ([name] if no_effect else [])


def test_one_warning_names_all_variables_without_effect() -> None:
    found = sort_changes({"OMP_PROC_BIND": "1", "NCCL_DEBUG": "INFO", "HF_HOME": "/data"}, READERS, SETTINGS)
    assert no_effect_warning(found.no_effect).startswith("seamark: HF_HOME, OMP_PROC_BIND have no effect: ")
    assert "--preload none" in no_effect_warning(found.no_effect)


def test_readers_of_a_variable_are_recorded_but_not_copies_of_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(preload, "READERS", {})
    monkeypatch.setenv("SET_HERE", "1")
    with preload.record_readers():
        exec("import os; dict(os.environ.items()); os.getenv('NOT_SET'); 'SET_HERE' in os.environ", {"__name__": "one"})
    os.environ.get("LATER")
    assert {"NOT_SET": {"one"}, "SET_HERE": {"one"}} == preload.READERS


@pytest.mark.parametrize(
    ("environ", "count"),
    [
        ({}, 0),
        ({"OMP_NUM_THREADS": "4,2"}, 4),
        ({"OMP_NUM_THREADS": "4", "MKL_NUM_THREADS": "2"}, 2),
        ({"OMP_NUM_THREADS": "4", "MKL_NUM_THREADS": "0"}, 4),
        ({"OMP_NUM_THREADS": "many"}, 0),
    ],
)
def test_the_thread_count_is_read_from_omp_and_mkl_variables(environ: dict[str, str], count: int) -> None:
    assert threads_asked_for(environ) == count


@pytest.mark.parametrize("older", ["max_split_size_mb:64", ""])
def test_the_older_variable_of_the_allocator_wins_as_in_torch(older, monkeypatch):
    monkeypatch.setenv("PYTORCH_ALLOC_CONF", "expandable_segments:True")
    monkeypatch.setenv("PYTORCH_CUDA_ALLOC_CONF", older)
    applied = []
    APPLY["allocator"](SimpleNamespace(_C=SimpleNamespace(_accelerator_setAllocatorSettings=applied.append)))
    assert applied == [older]
