"""The table of patches agrees with the source.

``tests/integration/auto_resume/test_patches.py`` compares it with a running job, which also finds plain assignments.
"""

from __future__ import annotations

import ast
from collections.abc import Iterator

import pytest

from generate_docs import source_of
from seamark._base.patch_table import PERMANENT, REGISTERED, TEMPORARY
from support.checkout import ROOT
from support.patch_targets import names_in

ROWS = (*PERMANENT, *TEMPORARY, *REGISTERED)
ANY_NAME = "a computed name"


def patched_names(source: str) -> Iterator[str]:
    """The attributes that a module replaces with the helpers of ``patching``, except those of Seamark's own classes."""
    nodes = list(ast.walk(ast.parse(source)))
    imports = [(node.module or "", each.name) for node in nodes if type(node) is ast.ImportFrom for each in node.names]
    helpers = {name for module, name in imports if module.endswith("patching")}
    own = {name for module, name in imports if module.startswith("seamark")}
    for node in nodes:
        match node:
            case ast.Call(ast.Name("patch_all")) if "patch_all" in helpers:
                yield ANY_NAME
            case ast.Call(ast.Name(helper), [owner, *rest], named) if helper in helpers:
                if ast.unparse(owner) not in own:
                    yield from (name.value if type(name) is ast.Constant else ANY_NAME for name in rest[:1])
                    yield from (keyword.arg or ANY_NAME for keyword in named)


def attributes_in(targets: str) -> set[str]:
    return {name.rpartition(".")[2].removesuffix("?") for name in names_in(targets)}


def test_each_patch_in_the_source_has_a_row() -> None:
    listed = {
        (ROOT / source_of(row), name)
        for row in (*PERMANENT, *TEMPORARY)
        for name in (*attributes_in(row.targets), ANY_NAME)
    }
    files = (path for top in ("client", "daemons") for path in (ROOT / top).rglob("*.py"))
    texts = {path: text for path in files if "patching import" in (text := path.read_text())}
    found = {(path, name) for path, text in texts.items() for name in patched_names(text)}
    assert found - listed == set(), "add these to _base/patch_table.py, and run scripts/generate_docs.py"


def test_each_row_names_a_file_that_mentions_its_targets() -> None:
    # These get the names from other files, or by a pattern.
    exempt = ("_auto/hooks/file_hooks.py", "_auto/trainers/torchtitan/loop.py", "_worker/activity/compute_time.py")
    stale = [
        (row.module, name)
        for row in ROWS
        for text in [(ROOT / source_of(row)).read_text()]
        for name in attributes_in(row.targets)
        if name not in text and row.module not in exempt
    ]
    assert stale == []


@pytest.mark.parametrize(
    ("call", "names"),
    [
        ("patch(os, 'getcwd', hook)", ["getcwd"]),
        ("patch(os, name, hook)", [ANY_NAME]),
        ("replaced(trainer, fit=hook, **more)", ["fit", ANY_NAME]),
        ("patch(Call, '__init__', hook)", []),
        ("wrapped(function, first=1)", []),
    ],
)
def test_patches_are_found_in_the_source(call: str, names: list[str]) -> None:
    imports = "from seamark._base.patching import patch, replaced\nfrom seamark._worker.calls.call import Call\n"
    assert list(patched_names(imports + call)) == names
