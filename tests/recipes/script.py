"""Writes the training script of a recipe, from the template of its trainer."""

from __future__ import annotations

import ast
import re
import textwrap
from collections.abc import Mapping
from pathlib import Path

import jinja2

from recipes.choices import SCHEDULERS, Recipe, has_habits, has_wide_data, is_full_host
from recipes.inputs import LINE_LENGTH, epoch_length
from recipes.made_up_secrets import PEM_BODY

TEMPLATES = jinja2.Environment(
    loader=jinja2.FileSystemLoader(Path(__file__).with_name("templates")),
    line_statement_prefix="%",
    undefined=jinja2.StrictUndefined,
)
_OF_LOADERS = {"Mixer", "Buckets", "Augmented", "RandomRows", "FileRows", "MappedRows", "parse", "open_shard"}
_OF_HABITS = {"Changing", "Noisy", "explore", "produce"}
WITHOUT_FAILURES = {"Net", "Stream", "Meter", "Masking", "Stateful", "save_slowly"} | _OF_LOADERS | _OF_HABITS
"""This code may be compiled, run in a thread or in a loader's worker, or be called for a snapshot."""
PROGRAM = "# The program begins here.\n"
"""The line of each template after which the main guard comes."""
GUARDS = {
    "script": 'if __name__ == "__main__":',
    "package": 'if multiprocessing.current_process().name == "MainProcess":',
}
"""By the choice ``place``. A package trains while it is imported, so its own name can't tell it from a worker's."""
_BEFORE_FAILURES = (*GUARDS.values(), "multiprocessing.set_start_method(", "probe.begin()")


def script_of(recipe: Recipe) -> str:
    values = {name: value != "no" and value for name, value in recipe.items()}
    arguments = SCHEDULERS.get(recipe["scheduler"], "")
    if recipe["rollback"] == "long":
        arguments = arguments.replace("total_steps=150", "total_steps=300")
    template = TEMPLATES.get_template(f"{values['trainer'] or 'loop'}.py.jinja")
    is_wide = has_wide_data(recipe) or has_habits(recipe)
    values |= {"is_wide": is_wide, "epoch_length": epoch_length(recipe), "line_length": LINE_LENGTH}
    text = template.render(values, scheduler_arguments=arguments, pem_body=PEM_BODY, is_large=is_full_host(recipe))
    text = text.replace("$", "self." if recipe["structure"] == "class" else "")
    definitions, program = text.split(PROGRAM)
    text = f"{definitions}{PROGRAM}{GUARDS[recipe['place']]}\n{textwrap.indent(program, '    ')}"
    lines = "".join(f"{line}\n" for line in text.splitlines() if line.strip())
    return re.sub(r"^(?=class |( {4})?def |# )", "\n", lines, flags=re.MULTILINE)


def launcher_of(recipe: Recipe) -> str:
    """The script that starts the training if that is the installed module ``trainer``."""
    start = "import trainer"
    if recipe["trainer"] != "no":
        # Seamark takes the files that a package without a loop writes during its import for caches.
        # Pickle finds the classes of a dataset only if the running module is in sys.modules.
        start = f"import runpy; runpy.run_module('trainer', alter_sys={recipe['start_method'] == 'forkserver'})"
    return f"{GUARDS['script']}\n    {start}\n"


def statements(script: str) -> dict[int, str]:
    """By its number, each line before which a failure can come."""
    # A worker from a fork server runs the constants too.
    tops = [top for top in ast.parse(script).body if isinstance(top, ast.FunctionDef | ast.ClassDef | ast.If)]
    tops = [top for top in tops if getattr(top, "name", "") not in WITHOUT_FAILURES]
    found = (node for top in tops for node in ast.walk(top) if isinstance(node, ast.stmt))
    lines, left_out = script.splitlines(), ast.Import | ast.ImportFrom | ast.FunctionDef | ast.ClassDef
    texts = {node.lineno: lines[node.lineno - 1].strip() for node in found if not isinstance(node, left_out)}
    return {number: text for number, text in texts.items() if not text.startswith(_BEFORE_FAILURES)}


def with_calls(script: str, calls: Mapping[int, str]) -> str:
    """The script with a further statement before some of its lines."""
    lines = script.splitlines(keepends=True)
    for number in sorted(calls, reverse=True):
        lines.insert(number - 1, f"{re.match(' *', lines[number - 1])[0]}{calls[number]}\n")
    return "".join(lines)
