"""Users' files are read as UTF-8, and one in another encoding is refused with the cause and the cure."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from seamark._base.text_files import decode
from seamarkd.cli.run.runtime_file import read_runtime
from seamarkd.cluster.hostfile import HostfileError, parse
from seamarkd.config.loading import load
from seamarkd.config.settings import SettingsError
from seamarkd.config.shared_secret import find_secret
from support.checkout import ROOT

TEXT = "# café, 一号机房\ngpu-01 slots=2\n\ngpu-02\n"
READERS: dict[str, Callable[[Path], object]] = {
    "seamark.toml": lambda path: load(path, {}, {}),
    "runtime.toml": read_runtime,
    "runtime.json": read_runtime,
    "hosts": lambda path: parse(str(path), path.read_bytes()),
    "secret": lambda path: find_secret({"SEAMARK_SECRET_FILE": str(path)}, insecure=False, shared_home=False),
}


@pytest.mark.parametrize("ends", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_a_byte_order_mark_and_line_ends_do_not_change_the_text(encoding: str, ends: str) -> None:
    assert decode(TEXT.replace("\n", ends).encode(encoding)) == TEXT


@pytest.mark.parametrize("name", READERS)
@pytest.mark.parametrize(
    ("text", "encoding"), [("# café", "latin-1"), ("# 机房", "gbk"), ("# a", "utf-16"), ("# a", "utf-16-le")]
)
def test_another_encoding_is_refused_in_one_sentence(tmp_path: Path, name: str, text: str, encoding: str) -> None:
    path = tmp_path / name
    path.write_text(text, encoding)
    with pytest.raises((SettingsError, HostfileError)) as raised:
        READERS[name](path)
    (problem,) = raised.value.problems
    assert problem.endswith(f"{path}: is not UTF-8 text (it may be UTF-16 or Latin-1): save the file as UTF-8")


@pytest.mark.parametrize("name", ["seamark.toml", "runtime.toml"])
def test_invalid_toml_is_refused_with_its_line(tmp_path: Path, name: str) -> None:
    path = tmp_path / name
    path.write_text("[log]\nlevel = info\n")
    with pytest.raises(SettingsError, match=f"{name}: is not TOML: .*at line 2"):
        READERS[name](path)


def test_the_module_imports_only_the_standard_library() -> None:
    source = ROOT / "client"
    code = f"import sys; sys.path.append({str(source)!r}); import seamark._base.text_files; print(*sys.modules)"
    modules = subprocess.check_output([sys.executable, "-I", "-S", "-c", code], text=True).split()
    assert {name.partition(".")[0] for name in modules} - sys.stdlib_module_names == {"__main__", "seamark"}
