"""The hooks with which MkDocs builds the manual (``mkdocs.yml``).

Pages have the same paths in the site as in the repository, so each link works in both, also one to an example.
A line ``<!-- generated: NAME -->`` in a page becomes one of the ``REFERENCES``.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path

import click
from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files

import seamark
from seamarkd.cli.main import cli
from seamarkd.config.settings import KEYS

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
    **{
        f"docs/train/{page}.md": "data"
        for page in ("checkpoints", "in-process", "live-state", "replicas", "track", "without-daemons")
    },
}
"""The parts of the pages that are not in the folder of their part."""
CONTENTS = "docs/README.md"
DAEMONS = ("lighthouse", "coordinator", "agent", "web")
MODULES = (
    "autorestart",
    "checkpoints",
    "fault_tolerance",
    "inprocess.compose",
    "inprocess.health_check",
    "inprocess.initialize",
    "inprocess.rank_assignment",
    *sorted(set(re.findall(r"integrations\.\w+", seamark.__doc__))),
    "live.live",
    *(f"torchft.{name}" for name in ("data", "ddp", "local_sgd", "manager", "optim", "process_group")),
)
"""The public modules whose names ``seamark`` does not export."""
MEMBERS = {
    "CallWrapper": "ping, live, atomic, saving, saved, disable_hang_protection",
    "Shard": "number, indices, samples, batches, checkpoint, complete, fail, release",
}
"""What scripts use of these classes. Their other members are for Seamark's own modules."""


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


def api() -> Iterator[str]:
    yield "## The package `seamark`"
    for name in sorted(seamark.__all__, key=str.lower):
        if name in MEMBERS:
            yield f"::: seamark.{name}\n    options: {{inherited_members: true, members: [{MEMBERS[name]}]}}"
        elif name not in MODULES:
            yield f"::: seamark.{name}"
    yield "## Modules"
    for name in MODULES:
        yield f"::: seamark.{name}"
        # mkdocstrings leaves out what a module exports from another one, such as AutoResume.
        path = ROOT.joinpath("client/seamark", *name.split("."))
        source = (path / "__init__.py" if path.is_dir() else path.with_suffix(".py")).read_text()
        for exported in re.findall(r"^from \S+ import (\w+) as \1$", source, re.MULTILINE):
            yield f"::: seamark.{name}.{exported}\n    options: {{heading_level: 4, show_root_full_path: false}}"


def commands() -> Iterator[str]:
    yield from help_texts(cli, "seamark")
    for daemon in DAEMONS:
        yield from help_texts(import_module(f"seamarkd.{daemon}.main").command, f"seamark-{daemon}")


def help_texts(command: click.Command, name: str, parent: click.Context | None = None) -> Iterator[str]:
    """The help of a command and of those below it, as the terminal shows it: its examples keep their columns."""
    context = click.Context(command, parent, name, terminal_width=100, **command.context_settings)
    yield f"## {context.command_path}\n\n```text\n{context.get_help()}\n```"
    if isinstance(command, click.Group):
        for below in command.list_commands(context):
            yield from help_texts(command.get_command(context, below), below, context)


def settings() -> Iterator[str]:
    """Each setting with its default, and with the comment that stands above it in conf/seamark.toml."""
    _, *sections = re.split(r"^\[(\w+)\]$", (ROOT / "conf/seamark.toml").read_text(), flags=re.MULTILINE)
    for section, text in zip(sections[::2], sections[1::2], strict=True):
        rows = [f"## {section}\n\n| setting | default | meaning |\n|---|---|---|"]
        for comment, name in re.findall(r"((?:^# .*\n)*)^(\w+) = ", text, re.MULTILINE):
            field = KEYS[f"{section}.{name}"]
            default = field.default_factory() if callable(field.default_factory) else field.default
            meaning = " ".join(line.removeprefix("# ") for line in comment.splitlines())
            meaning = re.sub(r"\bdocs/\S+\.md", r"[\g<0>](../../\g<0>)", meaning)
            rows.append(f"| `{section}.{name}` | `{json.dumps(default)}` | {meaning} |")
        yield "\n".join(rows)


REFERENCES = {"api": api, "commands": commands, "settings": settings}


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


def on_page_markdown(markdown: str, **_: object) -> str:
    return re.sub(r"<!-- generated: (\w+) -->", lambda line: "\n\n".join(REFERENCES[line[1]]()), markdown)


def on_page_content(html: str, **_: object) -> str:
    """Docstrings announce an example with two colons, as reStructuredText does."""
    return html.replace("::</p>", ":</p>")
