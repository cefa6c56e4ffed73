"""The source explains its own layout. ``lint-imports`` checks the layers."""

from __future__ import annotations

import ast
import graphlib
import re
from collections import Counter
from pathlib import Path

import grimp
import pytest

from support.checkout import ROOT

SOURCES = sorted(path for top in ("client", "daemons") for path in (ROOT / top).rglob("*.py"))
PACKAGES = [path.parent for path in SOURCES if path.name == "__init__.py"]


def test_no_modules_import_each_other_in_a_cycle() -> None:
    """Imports inside functions count, too. Those for annotations never run."""
    graph = grimp.build_graph("seamark", "seamarkd", cache_dir=None, exclude_type_checking_imports=True)
    imports = {module: graph.find_modules_directly_imported_by(module) for module in graph.modules}
    # A cycle raises an error that names its modules.
    assert len(list(graphlib.TopologicalSorter(imports).static_order())) >= len(SOURCES) - len(PACKAGES)


@pytest.mark.parametrize("package", PACKAGES, ids=lambda package: str(package.relative_to(ROOT)))
def test_each_package_says_what_is_in_it(package: Path) -> None:
    assert ast.get_docstring(ast.parse((package / "__init__.py").read_text()))


def test_files_that_comments_and_docs_name_exist() -> None:
    known = [str(path) for top in ("benchmarks", "examples", "scripts", "tests") for path in (ROOT / top).rglob("*.py")]
    known += map(str, [*SOURCES, ROOT / "setup.py"])
    missing = [
        (str(path.relative_to(ROOT)), name)
        for path in (
            *SOURCES,
            ROOT / "docs/internals/architecture.md",
            ROOT / "CONTRIBUTING.md",
            ROOT / "docs/internals/protocol.md",
        )
        for name in re.findall(r"`(?:\.\./)*([\w/]+\.py)`", path.read_text())
        if not any(file.endswith(f"/{name}") for file in known)
    ]
    assert missing == []


def test_no_two_classes_of_the_client_share_a_name() -> None:
    trees = (ast.parse(path.read_text()) for path in SOURCES if path.is_relative_to(ROOT / "client"))
    names = Counter(node.name for tree in trees for node in ast.walk(tree) if isinstance(node, ast.ClassDef))
    # Earlier releases have made these public in two modules.
    assert {name for name, count in names.items() if count > 1} == {"AutoResume", "Manager", "Note", "SeamarkCallback"}


def test_only_the_migrations_name_a_release_of_seamark() -> None:
    # These name the release of Seamark itself, of torchft, or of torchtitan.
    exempt = ("_protocol/releases.py", "torchft/__init__.py", "torchtitan/parts.py")
    sources = [path for path in SOURCES if "migrations" not in str(path.relative_to(ROOT))]
    naming = [path for path in sources if re.search(r"(?<![\d.])0\.[1-9]\d*\.0(?![\d.]\d)", path.read_text())]
    assert [str(path) for path in naming if not str(path).endswith(exempt)] == []
