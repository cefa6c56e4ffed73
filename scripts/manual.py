"""The hooks with which MkDocs builds the manual (``mkdocs.yml``).

Pages have the same paths in the site as in the repository, so each link works in both, also one to an example.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files

ROOT = Path(__file__).resolve().parents[1]
PARTS = {
    "guide": "Guide",
    "start": "Background",
    "train": "Details",
    "operate": "Operate",
    "data": "Advanced",
    "reference": "Reference",
    "internals": "Internals",
}
"""By folder of docs/, the title of a part of the manual."""
ELSEWHERE = {
    "CHANGELOG.md": "reference",
    "CONTRIBUTING.md": "internals",
    "benchmarks/README.md": "internals",
    "benchmarks/daemons.md": "internals",
    "benchmarks/methods.md": "internals",
    "docs/compatibility.md": "internals",
    "docs/frameworks.md": "train",
    "tests/gpu/simulator/README.md": "internals",
    **{f"docs/train/{page}.md": "data" for page in ("in-process", "live-state", "replicas", "track")},
}
"""The parts of the pages that are not in the folder of their part."""
CONTENTS = "docs/README.md"


def pages() -> dict[str, str]:
    """By path, the part of each page. They are in the order of the contents, and those that these lack come last."""
    found = {str(page.relative_to(ROOT)): part for part in PARTS for page in (ROOT / "docs" / part).glob("*.md")}
    found |= ELSEWHERE
    order = {path: place for place, path in enumerate(linked_files(CONTENTS))}
    return {path: found[path] for path in sorted(found, key=lambda path: (order.get(path, len(order)), path))}


def linked_files(page: str) -> Iterator[str]:
    """The files of the repository that a page links to."""
    for link in re.findall(r"\]\(([^)#\s:]+)[)#]", (ROOT / page).read_text()):
        target = (ROOT / page).parent.joinpath(link).resolve()
        if target.is_file():
            yield str(target.relative_to(ROOT))


def on_config(config: MkDocsConfig) -> None:
    found = pages()
    parts = [{title: [path for path in found if found[path] == part]} for part, title in PARTS.items()]
    config.nav = [{"Overview": "README.md"}, {"Contents": CONTENTS}, *parts]


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Gives the files of docs/ their paths in the repository, and adds those outside of it."""
    of_theme = [file for file in files if file.src_dir != config.docs_dir]
    paths = {"README.md", *ELSEWHERE, *(f"docs/{file.src_uri}" for file in files if file.src_dir == config.docs_dir)}
    paths |= {linked for page in paths if page.endswith(".md") for linked in linked_files(page)}
    return Files([*of_theme, *(File(path, str(ROOT), config.site_dir, False) for path in sorted(paths))])
