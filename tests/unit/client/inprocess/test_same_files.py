"""Without daemons, a rank names the user's files that differ from those of the first rank."""

from __future__ import annotations

import importlib.machinery
from pathlib import Path

import pytest
import torch.distributed as dist

from seamark._base.source_files import SourceFiles
from seamark.inprocess import same_files


def test_only_a_module_with_other_code_is_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog) -> None:
    store, loader = dist.HashStore(), importlib.machinery.SourceFileLoader
    for host, modules in {
        "first": {"model": b"SIZE = 1\n", "data": b"SEED = 1\n"},
        "second": {"model": b"SIZE = 2\n", "data": b"\xef\xbb\xbfSEED = 1\r\n"},
    }.items():
        (tmp_path / host).mkdir()
        with monkeypatch.context() as process:
            process.setattr(loader, "path_stats", loader.path_stats)  # restored afterwards
            process.setattr(same_files, "_compared", set())
            process.setattr(same_files, "SOURCE_FILES", files := SourceFiles())
            files.watch_imports()
            files.begin(str(tmp_path / host))
            for name, code in modules.items():
                (path := tmp_path / host / f"{name}.py").write_bytes(code)
                loader(name, str(path)).get_code(name)
            same_files.compare(store, "start")
    (message,) = caplog.messages
    assert "differ between hosts: model.py. Ranks may run different code" in message
