"""Links in the documentation lead to a file and a heading, and the contents lead to every page."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

import pytest

import generate_docs
import host_plans
from support.checkout import ROOT

DOCS = sorted((ROOT / "docs").rglob("*.md"))
PAGES = [*sorted(ROOT.glob("*.md")), *sorted(ROOT.glob("benchmarks/*.md")), *DOCS]


def prose(page: Path) -> str:
    return re.sub(r"^```.*?^```", "", page.read_text(), flags=re.MULTILINE | re.DOTALL)


def links(page: Path) -> set[tuple[Path, str]]:
    found = re.findall(r"\]\(([^)#\s]*)#?([^)\s]*)\)", prose(page))
    return {(page.parent.joinpath(path).resolve() if path else page, at) for path, at in found if "://" not in path}


def anchors(page: Path) -> set[str]:
    headings = re.findall(r"^#+ (.+)$", prose(page), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_links_lead_to_existing_files_and_headings(page: Path) -> None:
    assert [
        link for link in links(page) if not link[0].is_file() or (link[1] and link[1] not in anchors(link[0]))
    ] == []


def test_the_readme_and_the_contents_lead_to_every_page() -> None:
    assert set(DOCS) <= {path for page in ("README.md", "docs/README.md") for path, _ in links(ROOT / page)}


def test_the_pages_that_messages_and_comments_name_exist() -> None:
    tops = ("benchmarks", "client", "conf", "daemons", "examples", "scripts", "tests")
    search = ["grep", "-rIoE", r"\bdocs/[a-z/-]+\.md", *tops]
    named = subprocess.run(search, cwd=ROOT, capture_output=True, text=True, check=True).stdout.splitlines()
    assert [line for line in named if not (ROOT / line.rpartition(":")[2]).exists()] == []


def test_the_generated_pages_are_up_to_date() -> None:
    stale = [str(page.relative_to(ROOT)) for page in generate_docs.stale_pages()]
    assert stale == [], "run scripts/generate_docs.py"


def test_the_table_of_host_plans_is_what_the_rule_computes() -> None:
    assert host_plans.table() in (ROOT / "benchmarks/README.md").read_text()
