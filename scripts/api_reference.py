"""Turns the docstrings of the public API into Markdown, for ``scripts/generate_docs.py``.

The source is only parsed. So nothing imports torch or a framework, and each version of Python gives the same text.
"""

from __future__ import annotations

import ast
import functools
import inspect
import itertools
import re
import textwrap
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import seamark

CLIENT = Path(__file__).resolve().parents[1] / "client"
MODULES = (
    "autorestart",
    "checkpoints",
    "fault_tolerance",
    "inprocess.compose",
    "inprocess.health_check",
    "inprocess.initialize",
    "inprocess.rank_assignment",
    *sorted(set(re.findall(r"integrations\.\w+", seamark.__doc__ or ""))),
    "live.live",
    *(f"torchft.{name}" for name in ("data", "ddp", "local_sgd", "manager", "optim", "process_group")),
)
"""The public modules whose names ``seamark`` does not export."""
MEMBERS = {
    "CallWrapper": "ping live atomic saving saved disable_hang_protection",
    "Shard": "number indices samples batches checkpoint complete fail release",
    "Live": "steps data commit",
    "SeamarkCallback": "",
}
"""What scripts use of these classes. Their other members are for Seamark's own modules."""
RECEIVED = {"CallWrapper", "Checkpoint", "Live", "ResultBatch", "Results", "Shard", "ShardBatch", "State", "Tracked"}
"""Scripts get the objects of these classes from Seamark, so their constructors are left out."""
HELPERS = re.compile(
    r"_.*|Lives|assign|check_minimum|chosen_lighthouse|component|group_of|keys?|keys_of|limits_itself|parts_of"
)
"""Names in public modules and classes that scripts don't use."""
LISTS = ("Args", "Attributes", "Raises")
"""The sections of a docstring that have one entry for each name."""
WIDTH = 100

Definition = ast.ClassDef | ast.FunctionDef


class Found(NamedTuple):
    """The statement that defines a name, and the module that has it."""

    module: str
    node: ast.stmt


@functools.cache
def parsed(module: str) -> ast.Module:
    path = CLIENT.joinpath(*module.split("."))
    return ast.parse((path / "__init__.py" if path.is_dir() else path.with_suffix(".py")).read_bytes())


def statements(module: str) -> Iterator[ast.stmt]:
    """The statements at the top of a module, including those under ``if TYPE_CHECKING``."""
    for node in parsed(module).body:
        yield from node.body if isinstance(node, ast.If) else [node]


def find(module: str, name: str) -> Found | None:
    """Follows a name through Seamark's imports to its definition."""
    for node in reversed(list(statements(module))):
        if isinstance(node, Definition) and node.name == name:
            return Found(module, node)
        if isinstance(node, ast.Assign) and name in ast.unparse(node.targets[0]).strip("()").split(", "):
            return Found(module, node)
        if isinstance(node, ast.ImportFrom) and node.module and node.module.startswith("seamark."):
            for alias in node.names:
                if (alias.asname or alias.name) == name:
                    return find(node.module, alias.name)
    return None


def public_names(module: str) -> list[str]:
    """What a module defines, and what it exports from other modules."""
    names: list[str] = []
    for node in statements(module):
        if isinstance(node, Definition):
            names.append(node.name)
        elif isinstance(node, ast.ImportFrom):
            names += [alias.name for alias in node.names if alias.asname == alias.name]
        elif isinstance(node, ast.Assign) and ast.unparse(node.targets[0]) == "__all__":
            names += ast.literal_eval(node.value)
    return [name for name in dict.fromkeys(names) if not HELPERS.fullmatch(name)]


def members(module: str, node: ast.ClassDef) -> dict[str, Found]:
    """The methods and fields of a class, with those that it inherits from Seamark's classes."""
    found: dict[str, Found] = {}
    for base in reversed(node.bases):
        parent = find(module, ast.unparse(base).partition("[")[0])
        if parent and isinstance(parent.node, ast.ClassDef):
            found |= members(parent.module, parent.node)
    for member in node.body:
        if isinstance(member, ast.FunctionDef):
            found[member.name] = Found(module, member)
        elif isinstance(member, ast.AnnAssign):
            found[ast.unparse(member.target)] = Found(module, member)
    return found


def constants(module: str) -> dict[str, ast.expr]:
    """The expressions that a module assigns to names, also in ``A, B = 1, 2``."""
    found: dict[str, ast.expr] = {}
    for node in statements(module):
        if isinstance(node, ast.Assign):
            target = node.targets[0]
            if isinstance(target, ast.Tuple) and isinstance(node.value, ast.Tuple):
                found |= dict(zip(map(ast.unparse, target.elts), node.value.elts, strict=False))
            else:
                found[ast.unparse(target)] = node.value
    return found


def parameter(module: str, name: str, annotation: ast.expr | None, default: ast.expr | None = None) -> str:
    """One parameter of a signature. A default that names a constant is shown as its value."""
    if isinstance(default, ast.Name) and (found := find(module, default.id)):
        default = constants(found.module).get(default.id, default)
    text = f"{name}: {ast.unparse(annotation)}" if annotation else name
    return f"{text} = {ast.unparse(default)}" if default else text


def parameters(module: str, function: ast.FunctionDef) -> list[str]:
    given = function.args
    positional = [*given.posonlyargs, *given.args]
    defaults = [*[None] * (len(positional) - len(given.defaults)), *given.defaults]
    texts = [
        parameter(module, each.arg, each.annotation, default)
        for each, default in zip(positional, defaults, strict=True)
    ]
    if given.posonlyargs:
        texts.insert(len(given.posonlyargs), "/")
    if given.vararg:
        texts.append(parameter(module, f"*{given.vararg.arg}", given.vararg.annotation))
    elif given.kwonlyargs:
        texts.append("*")
    for each, default in zip(given.kwonlyargs, given.kw_defaults, strict=True):
        texts.append(parameter(module, each.arg, each.annotation, default))
    if given.kwarg:
        texts.append(parameter(module, f"**{given.kwarg.arg}", given.kwarg.annotation))
    return [text for text in texts if text not in ("self", "cls")]


def constructor(module: str, node: ast.ClassDef) -> list[str]:
    """The parameters of a class: those of its ``__init__``, or the fields of a dataclass or a struct."""
    found = members(module, node)
    if "__init__" in found and isinstance(function := found["__init__"].node, ast.FunctionDef):
        return parameters(found["__init__"].module, function)
    if not any(re.search("dataclass|Struct", ast.unparse(each)) for each in [*node.decorator_list, *node.bases]):
        return []
    return [
        parameter(home, name, field.annotation, field.value)
        for name, (home, field) in found.items()
        if isinstance(field, ast.AnnAssign) and not name.startswith("_")
    ]


def signature(name: str, module: str, node: Definition) -> str:
    if isinstance(node, ast.ClassDef):
        given = [] if name in RECEIVED else constructor(module, node)
        if not given:
            return f"class {name}"
        name, result = f"class {name}", ""
    elif any(ast.unparse(decorator).endswith("property") for decorator in node.decorator_list):
        return parameter(module, name, node.returns)
    else:
        given = parameters(module, node)
        result = f" -> {ast.unparse(node.returns)}" if node.returns else ""
    line = f"{name}({', '.join(given)}){result}"
    return line if len(line) <= WIDTH else "\n".join([f"{name}(", *(f"    {each}," for each in given), f"){result}"])


def prose(text: str) -> str:
    """Joins the lines of a paragraph, converts its code spans, and escapes what Markdown would take for markup."""
    text = re.sub(r"\s*\n\s*(?=(- |\d\. )?)", lambda gap: "\n" if gap[1] else " ", text.strip()).replace("``", "`")
    text = re.sub(r"`[^`]*`|([*<]|\b__)", lambda span: f"\\{span[1]}" if span[1] else span[0], text)
    text = text.replace("\\<", "&lt;").replace(":\n- ", ":\n\n- ")
    return re.sub(r"\bdocs/([\w/-]+\.md)", r"[\1](../\1)", text)


def fenced(code: str, language: str = "python") -> str:
    return f"```{language}\n{textwrap.dedent(code).strip()}\n```"


def markdown(docstring: str) -> Iterator[str]:
    """Converts a docstring in Google's style. An indented block outside of a section is code."""
    for match in re.finditer(r"((?:^\S.*\n)+)((?:\n*^ .*\n)*)", docstring + "\n", re.MULTILINE):
        yield from section(match[1].strip(), match[2])


def section(head: str, indented: str) -> Iterator[str]:
    """Converts a paragraph or a section's title, and the indented lines that follow it."""
    if not indented.startswith(" ") or head.endswith("::"):
        yield prose(re.sub("::$", ":", head))
        if indented:
            yield fenced(indented)
    elif not re.fullmatch(r"[A-Z][a-z]+( \(.*\))?:", head):
        yield prose(f"{head}\n{indented}")
    elif head.startswith("Example"):
        yield fenced(re.sub(r"(?m)^( *)(>>>|\.\.\.) ?", r"\1", indented))
    elif head.startswith(LISTS):
        yield f"**{head.replace('Args', 'Arguments')}**"
        entries = re.split(r"\n(?=\*{0,2}[\w.]+(?:, [\w.]+)*: )", textwrap.dedent(indented))
        yield "\n".join(entry(text) for text in entries)
    else:
        yield f"**{head}** {prose(indented)}"


def entry(text: str) -> str:
    names, _, meaning = text.partition(": ")
    return f"- {', '.join(f'`{name}`' for name in names.split(', '))}: {prose(meaning)}"


def described(path: str, module: str, node: Definition, level: int) -> Iterator[str]:
    """The heading, signature and docstring of a function or class, and those of a class's members."""
    name = path.rpartition(".")[2]
    yield f"{'#' * level} `{path}`"
    yield fenced(signature(name, module, node))
    yield from markdown(ast.get_docstring(node) or "")
    if not isinstance(node, ast.ClassDef):
        return
    found = members(module, node)
    for each in MEMBERS[name].split() if name in MEMBERS else found:
        home, member = found[each]
        is_listed = name in MEMBERS or (member in node.body and not HELPERS.fullmatch(each))
        if is_listed and isinstance(member, ast.FunctionDef) and ast.get_docstring(member):
            yield from described(f"{name}.{each}", home, member, level + 1)
        elif name in MEMBERS and isinstance(member, ast.AnnAssign):
            yield f"{'#' * (level + 1)} `{name}.{each}`"
            yield fenced(parameter(home, each, member.annotation))
            yield from markdown(field_docstring(node, member))


def field_docstring(node: ast.ClassDef, field: ast.AnnAssign) -> str:
    """The string that follows a field of a class."""
    for statement, following in itertools.pairwise(node.body):
        if statement is field and isinstance(following, ast.Expr):
            return inspect.cleandoc(ast.literal_eval(following.value))
    return ""


def definitions(module: str, names: list[str], prefix: str) -> Iterator[str]:
    for name in names:
        found = find(module, name)
        if found and isinstance(found.node, Definition):
            yield from described(prefix + name, found.module, found.node, 3)


def anchor(heading: str) -> str:
    return heading.lower().replace(".", "")


def paragraphs() -> Iterator[str]:
    names = sorted(set(seamark.__all__) - set(MODULES), key=lambda name: (name.lower(), name))
    yield "**Names:** " + ", ".join(f"[`{name}`](#seamark{anchor(name)})" for name in names if find("seamark", name))
    yield "**Modules:** " + ", ".join(f"[`{name}`](#seamark{anchor(name)})" for name in MODULES)
    yield "## The package `seamark`"
    yield from definitions("seamark", names, "seamark.")
    for name in MODULES:
        module = f"seamark.{name}"
        yield f"## `{module}`"
        yield from markdown((ast.get_docstring(parsed(module), clean=False) or "").rstrip())
        yield from definitions(module, public_names(module), f"{name.rpartition('.')[2]}.")
