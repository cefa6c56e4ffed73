"""The same failures hit each kind of loop, with the default settings. The right result is that of torchrun."""

from __future__ import annotations

import contextlib
import importlib.util
import re
from collections.abc import Container, Iterable, Iterator
from pathlib import Path

import pytest

from support import with_deepspeed, with_torchtitan
from support.failure_suite import ADAPTERS, Adapter, check_failures, results, run_job
from support.unchanged_scripts import train_plainly

pytestmark = pytest.mark.timeout(1500)

NEEDS = {"deepspeed": with_deepspeed.needs_deepspeed, "torchtitan": with_torchtitan.needs_torchtitan}
needs_torchao = pytest.mark.skipif(importlib.util.find_spec("torchao") is None, reason="needs torchao")
NEEDS |= {"torchao-adamw8bit": needs_torchao, "torchao-float8": needs_torchao}
NEEDS["bitsandbytes"] = pytest.mark.skipif(not importlib.util.find_spec("bitsandbytes"), reason="needs bitsandbytes")


def adapters(names: Iterable[str], short: Container[str] = ()) -> pytest.MarkDecorator:
    """Those that need a further package are never long, because scripts/test-frameworks.sh runs them."""
    rows = [pytest.param(name, marks=NEEDS.get(name, () if name in short else pytest.mark.long)) for name in names]
    return pytest.mark.parametrize("adapter", rows, indirect=True)


@pytest.fixture
def adapter(request, tmp_path_factory, monkeypatch) -> Iterator[Adapter]:
    with contextlib.ExitStack() as stack:
        if request.param == "torchtitan":
            stack.enter_context(with_torchtitan.assets_in(tmp_path_factory.mktemp("assets")))
        else:
            monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
        yield ADAPTERS[request.param]


# The folder smoke has the custom loop.
@adapters([name for name in ADAPTERS if name != "custom"], short=["fsdp1", "transformers", "lightning"])
def test_a_run_survives_each_kind_of_failure(tmp_path: Path, adapter: Adapter) -> None:
    check_failures(tmp_path, adapter)


@adapters(ADAPTERS)
def test_a_run_with_hidden_state_is_replayed(tmp_path: Path, adapter: Adapter, monkeypatch) -> None:
    monkeypatch.setenv("HIDDEN_STATE", "1")
    terminal = run_job(tmp_path, adapter, tmp_path / "out", f"update:{adapter.steps // 2 + 3}")
    assert re.search(r"falls back to a replay from step 0, because the resumed run differs", terminal), terminal
    assert "warning" not in terminal
    command = adapter.reference or adapter.command
    plain = train_plainly(tmp_path / "plain", command, ranks=adapter.ranks)
    assert results(tmp_path / "out") == results(plain)
