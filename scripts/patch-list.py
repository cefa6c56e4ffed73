#!/usr/bin/env python3
"""Writes docs/internals/patches.md from the table in ``client/seamark/_base/patch_table.py``."""

from __future__ import annotations

from pathlib import Path

from seamark._base.patch_table import PERMANENT, REGISTERED, TEMPORARY, Patch

PAGE = Path(__file__).resolve().parents[1] / "docs/internals/patches.md"
TEXT = """\
# What Seamark patches

<!-- scripts/patch-list.py writes this page. Edit client/seamark/_base/patch_table.py, and run that script. -->

These changes exist only inside a job's processes, and an optional library is patched only if the script imports it.
Several targets are private APIs, so see the tested versions of [torch](../start/install.md) and of the
[frameworks](../frameworks.md). A `?` marks a name that only some versions have. Some hooks can be [turned
off](../start/how-it-works.md#limiting-the-hooks).

## Replaced functions

A replacement has the name, docstring and signature of the original, and binds as a method only if the original does. It
pickles by name, so you can pass it to a process pool, load the pickle without Seamark, and keep the cache keys of
`datasets`.

Aliases are replaced too: `builtins.open` with `io.open`, `torch.serialization.save` with `torch.save`, and names that a
module has imported earlier. A module that is imported in advance can still hold an original in a default argument or a
class, or, in an installed package, under another name. Calls through such a reference bypass the hook, and the
reference can't be pickled.

File operations of libraries that manage their own files, such as `tempfile`, `datasets` and `huggingface_hub`, pass
through unchanged.

{permanent}

## Temporary replacements

These last for a part of the run, such as one `fit()`. Most of a trainer's are set on its objects, and not on their
classes.

{temporary}

## Registered hooks and settings

{registered}
"""


def source_of(row: Patch) -> str:
    """Returns the path in the repository of the file that installs a patch."""
    return (
        f"daemons/seamarkd/agent/{row.module}" if row.module.startswith("keeper/") else f"client/seamark/{row.module}"
    )


def table(rows: tuple[Patch, ...]) -> str:
    lines = ["| Target | When | Purpose | Source |", "|---|---|---|---|"]
    for row in rows:
        targets = ", ".join(f"`{target.replace(',', ', ')}`" for target in row.targets.split())
        lines.append(f"| {targets} | {row.when} | {row.purpose} | [{Path(row.module).name}](../../{source_of(row)}) |")
    return "\n".join(lines)


def page() -> str:
    return TEXT.format(permanent=table(PERMANENT), temporary=table(TEMPORARY), registered=table(REGISTERED))


if __name__ == "__main__":
    PAGE.write_text(page())
