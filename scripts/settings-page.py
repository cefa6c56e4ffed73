#!/usr/bin/env python3
"""Writes the tables in docs/reference/settings.md from the declarations in ``client/seamark/_base/job_settings.py``."""

from __future__ import annotations

import posixpath
from pathlib import Path

from seamark._base.job_settings import SECTIONS
from seamark._base.setting_types import JobSetting

PAGE = Path(__file__).resolve().parents[1] / "docs/reference/settings.md"
START = "<!-- scripts/settings-page.py writes these tables from client/seamark/_base/job_settings.py. -->\n"
END = "### Variables that Seamark sets"


def default_of(setting: JobSetting[object]) -> str:
    if setting.shown_default or setting.default in (None, "", []):
        return setting.shown_default
    if isinstance(setting.default, bool):
        return "on" if setting.default else "off"
    if isinstance(setting.default, str):
        return f"`{setting.default}`"
    return f"{setting.default:g}"


def table(heading: str, settings: list[JobSetting[object]]) -> str:
    lines = [f"### {heading}", "", "| Variable | Type | Default | Description |", "|---|---|---|---|"]
    for setting in settings:
        link = posixpath.relpath(setting.page, "reference")
        lines.append(f"| [`{setting}`]({link}) | {setting.type.name} | {default_of(setting)} | {setting.help} |")
    return "\n".join(lines)


def page() -> str:
    before, _, rest = PAGE.read_text().partition(START)
    tables = "\n\n".join(table(heading, settings) for heading, settings in SECTIONS.items())
    return f"{before}{START}\n{tables}\n\n{rest[rest.index(END) :]}"


if __name__ == "__main__":
    PAGE.write_text(page())
