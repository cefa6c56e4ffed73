"""Text files in the encodings of common editors: they decode to the same text, or the error says what to do."""

from __future__ import annotations

import codecs
import subprocess
import sys
from pathlib import Path

import pytest

from seamark._base.text_files import HASH_COMMENTS, TOML_COMMENTS, EncodingError, decode, read_text
from seamark._base.toml_files import read_toml
from support.checkout import ROOT

TEXT = "# café, 一号机房\ngpu-01 slots=2\n\ngpu-02\n"


@pytest.mark.parametrize("ends", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize(
    ("mark", "encoding"),
    [
        (b"", "utf-8"),
        (codecs.BOM_UTF8, "utf-8"),
        (codecs.BOM_UTF16_LE, "utf-16-le"),
        (codecs.BOM_UTF16_BE, "utf-16-be"),
        (codecs.BOM_UTF32_LE, "utf-32-le"),
    ],
)
def test_utf_encodings_and_line_endings_all_decode_to_the_same_text(mark: bytes, encoding: str, ends: str) -> None:
    assert decode(mark + TEXT.replace("\n", ends).encode(encoding)) == TEXT


@pytest.mark.parametrize("encoding", ["utf-16-le", "utf-16-be"])
def test_utf_16_without_a_bom_is_read_only_if_it_is_unambiguous(encoding: str) -> None:
    text = "# café\ngpu-01 slots=2\n"
    assert decode(text.encode(encoding)) == text
    with pytest.raises(EncodingError, match="line 1: has zero bytes.*save the file as UTF-8"):
        decode(TEXT.encode(encoding))  # the low half of one letter, 一, is zero
    assert decode(b"") == ""


def test_boms_inside_concatenated_files_are_removed() -> None:
    assert decode(codecs.BOM_UTF8 + b"gpu-01\n" + codecs.BOM_UTF8 + b"gpu-02\n") == "gpu-01\ngpu-02\n"


@pytest.mark.parametrize(
    ("encoding", "word"), [("latin-1", "café"), ("cp1251", "зал"), ("gbk", "机房"), ("shift_jis", "表")]
)
def test_a_legacy_encoding_is_accepted_if_only_comments_use_it(encoding: str, word: str) -> None:
    text = decode(f"# {word}\ngpu-01\ngpu-02 # {word}\n".encode(encoding), HASH_COMMENTS)
    assert [line.partition("#")[0] for line in text.splitlines()] == ["", "gpu-01", "gpu-02 "]
    with pytest.raises(EncodingError, match="^line 2: is saved in a legacy encoding .*save the file again, as UTF-8$"):
        decode(f"# {word}\n{word}-01\n".encode(encoding), HASH_COMMENTS)
    with pytest.raises(EncodingError, match="^line 1: "):
        decode(f'{{"# {word}": 1}}'.encode(encoding))


@pytest.mark.parametrize(
    ("line", "fine"),
    [
        ("x = 1 # é", True),
        ("x = 'a#b' # é", True),
        ('x = "a\\"#b" # é', True),
        ('x = """a\n#b"""" # é', True),
        ("x = 'a # é'", False),
        ('x = "a\\" # é"', False),
        ('x = """a\n# é"""', False),
        ("x = '''a'\n# é'''", False),
    ],
)
def test_a_hash_sign_inside_quotes_starts_no_comment(tmp_path: Path, line: str, fine: bool) -> None:
    path = tmp_path / "x.toml"
    path.write_text(line)
    values = read_toml(path)
    path.write_bytes(line.encode("latin-1"))
    if fine:
        assert read_toml(path) == values
    else:
        with pytest.raises(EncodingError, match=f"line {line.count(chr(10)) + 1}: is saved in a legacy encoding"):
            read_text(path, TOML_COMMENTS)


def test_a_truncated_or_binary_file_is_refused_with_its_line() -> None:
    with pytest.raises(EncodingError, match="line 2: is damaged UTF-16-LE"):
        decode(codecs.BOM_UTF16_LE + "a\nb".encode("utf-16-le")[:-1])
    with pytest.raises(EncodingError, match="line 2: has zero bytes"):
        decode(b"a\n\0\0\0\0")


@pytest.mark.parametrize(
    ("text", "hint"),
    [
        ("level = “info”", "use straight quotes"),
        ("level =\u00a0'info'", "type the line again"),
        ("insecure = True", "write true or false"),
        ("insecure = on", "write true or false"),
        ("level = info", "put strings in quotes"),
        ("address = tcp://head:29710", "put strings in quotes"),
        ("level =", "a value is missing"),
        ("```", "delete the lines that begin with ```"),
        ("level: 'info'", "write = between"),
        ("level = 'info", "a quote in line 2 is not closed"),
        ("level = [", "end of document"),
    ],
)
def test_invalid_toml_is_refused_with_its_line_and_the_cure(tmp_path: Path, text: str, hint: str) -> None:
    path = tmp_path / "x.toml"
    path.write_text(f"[log]\n{text}\n")
    with pytest.raises(ValueError, match="^is not TOML: ") as raised:
        read_toml(path)
    assert hint in str(raised.value)
    assert "line 2" in str(raised.value) or "end of document" in str(raised.value)


def test_the_module_imports_only_the_standard_library() -> None:
    source = ROOT / "client"
    code = f"import sys; sys.path.append({str(source)!r}); import seamark._base.text_files; print(*sys.modules)"
    modules = subprocess.check_output([sys.executable, "-I", "-S", "-c", code], text=True).split()
    assert {name.partition(".")[0] for name in modules} - sys.stdlib_module_names == {"__main__", "seamark"}
