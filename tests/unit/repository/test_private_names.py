"""A new version of torch can change its private names, so the client uses them only in ``seamark._torch``.

The source does not tell the type of an object. So a private name counts as torch's unless it is known to be another's.
"""

from __future__ import annotations

import ast
import re
import sys
from collections import namedtuple
from collections.abc import Iterator

import pytest

from support.checkout import ROOT

CLIENT = ROOT / "client/seamark"
PRIVATE = re.compile(r"_[A-Za-z]\w*|reducer")
"""DDP's reducer has no underscore, but it is not documented either."""
ADAPTER = re.compile("accelerate|deepspeed|frameworks|lightning|loggers|torchft|torchtitan|trackers|transformers")
"""These use the private names of their framework, so only those count that they reach from an import of torch."""


def uses(tree: ast.AST) -> Iterator[tuple[str, str]]:
    """Each imported name and each attribute, behind the package or the variable from which it is reached."""
    packages = {}
    for node in ast.walk(tree):
        if isinstance(node, ast.Import | ast.ImportFrom):
            for alias in node.names:
                package, *names = f"{getattr(node, 'module', '')}.{alias.name}".strip(".").split(".")
                packages[alias.asname or alias.name.partition(".")[0]] = package
                yield from ((package, name) for name in names)
    for node in ast.walk(tree):
        match node:
            case ast.Attribute(owner, name) | ast.Call(
                ast.Name("getattr" | "hasattr" | "setattr" | "patch"), [owner, ast.Constant(str(name)), *_]
            ):
                path = ast.unparse(owner)
                yield "torch" if packages.get(path.partition(".")[0]) == "torch" else packages.get(path, path), name


def private_names_of_torch(source: str, *, is_adapter: bool = False) -> set[str]:
    found = {(owner, name) for owner, name in uses(ast.parse(source)) if PRIVATE.fullmatch(name)}
    others = {name for owner, name in found if owner in {"self", "cls", "super()", "seamark", *sys.stdlib_module_names}}
    others |= {*re.findall(r"def (\w+)", source), *dir(namedtuple("Empty", ""))}
    return {name for owner, name in found if owner == "torch" or not (is_adapter or name in others)}


def test_only_one_package_uses_private_names_of_torch() -> None:
    files = (str(path.relative_to(CLIENT)) for path in CLIENT.rglob("*.py"))
    found = {
        (file, name)
        for file in files
        if not file.startswith("_torch/")
        for name in private_names_of_torch((CLIENT / file).read_text(), is_adapter=bool(ADAPTER.search(file)))
    }
    assert found == set()


@pytest.mark.parametrize(
    ("source", "is_adapter", "names"),
    [
        ("from torch.utils._pytree import tree_leaves", True, {"_pytree"}),
        ("import torch.distributed as dist; dist._Work", True, {"_Work"}),
        ("self._model._buffers, ddp.reducer", False, {"_buffers", "reducer"}),
        ("hasattr(value, '_local_tensor')", False, {"_local_tensor"}),
        ("import sys; sys.modules['torch']._C", False, {"_C"}),
        ("import os; os._exit(self._code or other._code)", False, set()),
        ("trainer._run()", True, set()),
    ],
)
def test_private_names_are_told_apart(source: str, is_adapter: bool, names: set[str]) -> None:
    assert private_names_of_torch(source, is_adapter=is_adapter) == names
