#!/usr/bin/env python3
"""Writes the generated parts of the manual: the Python API, the commands, the settings, the metrics and the patches.

    scripts/generate_docs.py

In a page of docs/, the text between ``<!-- generated: NAME ... -->`` and ``<!-- end -->`` is one of the ``PARTS``. The
result depends only on the checkout. ``tests/unit/repository/test_docs.py`` fails if a page is out of date.
"""

from __future__ import annotations

import json
import posixpath
import re
import sys
from collections.abc import Callable, Iterator
from importlib import import_module
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
if __name__ == "__main__":
    sys.path[:0] = [str(ROOT / "client"), str(ROOT / "daemons")]  # The installed Seamark may be another checkout.

import click
from click.testing import CliRunner

import api_reference
from seamark._base import patch_table
from seamark._base.job_settings import SECTIONS
from seamark._base.setting_types import JobSetting
from seamarkd.cli.main import cli
from seamarkd.config.settings import KEYS
from seamarkd.metrics.catalogue import BY_ROLE

DAEMONS = ("lighthouse", "coordinator", "agent", "web")
HELP_WIDTH = 110
BLOCK = re.compile(r"^(<!-- generated: ([\w-]+).*? -->\n).*?^(?=<!-- end -->$)", re.MULTILINE | re.DOTALL)


def commands() -> Iterator[str]:
    yield from help_texts(cli, cli, ["seamark"])
    for daemon in DAEMONS:
        command = import_module(f"seamarkd.{daemon}.main").command
        yield from help_texts(command, command, [f"seamark-{daemon}"])


def help_texts(program: click.Command, command: click.Command, words: list[str]) -> Iterator[str]:
    """The fullest help of a command and of those below it, as the terminal shows it."""
    has_more = any("--help-all" in parameter.opts for parameter in command.params)
    arguments = [*words[1:], "--help-all" if has_more else "--help"]
    shown = CliRunner().invoke(program, arguments, prog_name=words[0], terminal_width=HELP_WIDTH)
    if shown.exit_code:
        raise RuntimeError(f"{words[0]} {' '.join(arguments)} failed: {shown.output}") from shown.exception
    text = "\n".join(line.rstrip() for line in shown.output.strip().splitlines())
    yield f"## {' '.join(words)}\n\n```text\n{text}\n```"
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            if (below := command.get_command(context, name)) and not below.hidden:
                yield from help_texts(program, below, [*words, name])


def daemon_settings() -> Iterator[str]:
    """Each setting with its default, and with the comment that stands above it in conf/seamark.toml."""
    _, *sections = re.split(r"^\[(\w+)\]$", (ROOT / "conf/seamark.toml").read_text(), flags=re.MULTILINE)
    rows = ["| Setting | Default | Description |", "|---|---|---|"]
    for section, text in zip(sections[::2], sections[1::2], strict=True):
        for comment, name in re.findall(r"((?:^# .*\n)*)^(\w+) = ", text, re.MULTILINE):
            field = KEYS[f"{section}.{name}"]
            default = field.default_factory() if callable(field.default_factory) else field.default
            meaning = " ".join(line.removeprefix("# ") for line in comment.splitlines())
            meaning = re.sub(r"\bdocs/(\S+\.md)", r"[\1](../\1)", meaning)
            meaning = re.sub(r'\["[^]]*"\]|"[^" ]+"|\$\w[\w/]*', r"`\g<0>`", meaning)
            rows.append(f"| `{section}.{name}` | `{json.dumps(default)}` | {meaning} |")
    yield "\n".join(rows)


def job_variables() -> Iterator[str]:
    for heading, settings in SECTIONS.items():
        rows = [f"### {heading}", "", "| Variable | Type | Default | Description |", "|---|---|---|---|"]
        for setting in settings:
            link = posixpath.relpath(setting.page, "reference")
            rows.append(f"| [`{setting}`]({link}) | {setting.type.name} | {default_of(setting)} | {setting.help} |")
        yield "\n".join(rows)


def default_of(setting: JobSetting[object]) -> str:
    if setting.shown_default or setting.default in (None, "", []):
        return setting.shown_default
    if isinstance(setting.default, bool):
        return "on" if setting.default else "off"
    if isinstance(setting.default, str):
        return f"`{setting.default}`"
    return f"{setting.default:g}"


def metrics() -> Iterator[str]:
    rows = ["| Metric | Labels | Daemons | Description |", "|---|---|---|---|"]
    for metric in dict.fromkeys(metric for exported in BY_ROLE.values() for metric in exported):
        roles = [role for role, exported in BY_ROLE.items() if metric in exported]
        daemons = "all" if len(roles) == len(BY_ROLE) else ", ".join(roles)
        labels = ", ".join(f"`{label}`" for label in metric.labels)
        rows.append(f"| `{metric.name}` | {labels} | {daemons} | {metric.help} |")
    yield "\n".join(rows)


def patches(table: tuple[patch_table.Patch, ...]) -> Iterator[str]:
    rows = ["| Target | When | Purpose | Source |", "|---|---|---|---|"]
    for row in table:
        targets = ", ".join(f"`{target.replace(',', ', ')}`" for target in row.targets.split())
        rows.append(f"| {targets} | {row.when} | {row.purpose} | [{Path(row.module).name}](../../{source_of(row)}) |")
    yield "\n".join(rows)


def source_of(row: patch_table.Patch) -> str:
    """Returns the path in the repository of the file that installs a patch."""
    folder = "daemons/seamarkd/agent" if row.module.startswith("keeper/") else "client/seamark"
    return f"{folder}/{row.module}"


PARTS: dict[str, Callable[[], Iterator[str]]] = {
    "api": api_reference.paragraphs,
    "commands": commands,
    "daemon-settings": daemon_settings,
    "job-variables": job_variables,
    "metrics": metrics,
    "permanent-patches": lambda: patches(patch_table.PERMANENT),
    "temporary-patches": lambda: patches(patch_table.TEMPORARY),
    "registered-hooks": lambda: patches(patch_table.REGISTERED),
}


def stale_pages() -> dict[Path, str]:
    """The pages whose generated parts are out of date, with the text that they should have."""
    stale = {}
    for page in sorted((ROOT / "docs").rglob("*.md")):
        text = page.read_text(encoding="utf-8")
        current = BLOCK.sub(lambda block: "\n\n".join([block[1].rstrip(), *PARTS[block[2]](), ""]), text)
        if current != text:
            stale[page] = current
    return stale


if __name__ == "__main__":
    for path, content in stale_pages().items():
        path.write_text(content, encoding="utf-8")
        print(f"wrote {path.relative_to(ROOT)}")
