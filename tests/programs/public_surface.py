"""``public_surface.py MODULE...``: prints what programs and scripts can rely on, one fact in each line.

A later release keeps its promise if it prints all lines of an earlier one but the first, and if no line "needs" is
new for a function that the earlier one had.
"""

import importlib
import inspect
import sys
from pathlib import Path

import click

import seamark
from seamarkd.cli.main import cli


def is_ours(thing):
    return str(getattr(thing, "__module__", "")).startswith("seamark")


def print_function(name, function):
    for position, parameter in enumerate(inspect.signature(function).parameters.values()):
        if parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD):
            print(name, "takes", parameter.kind.description, "arguments")
            continue
        print(name, "takes", parameter.name)
        if parameter.kind is not parameter.KEYWORD_ONLY:
            print(name, "takes", parameter.name, "at", position)
        if parameter.default is parameter.empty and parameter.name != "self":
            print(name, "needs", parameter.name)


def print_object(name, thing):
    print(name)
    if inspect.isclass(thing) and is_ours(thing):
        for member in {*dir(thing), *inspect.get_annotations(thing)}:
            if not member.startswith("_") or member in ("__init__", "__call__"):
                print(f"{name}.{member}")
                if inspect.isroutine(method := getattr(thing, member, None)) and is_ours(method):
                    print_function(f"{name}.{member}", method)
    elif inspect.isfunction(thing):
        print_function(name, thing)


def print_command(name, command):
    print(name)
    for option in command.params:
        if isinstance(option, click.Option):
            for flag in (*option.opts, *option.secondary_opts):
                print(name, flag)
    if isinstance(command, click.Group):
        context = click.Context(command)
        for child in command.list_commands(context):
            print_command(f"{name} {child}", command.get_command(context, child))


print("imported from", Path(seamark.__file__).parents[1])
print_command("seamark", cli)
for module in map(importlib.import_module, sys.argv[1:]):
    own = [name for name, thing in vars(module).items() if getattr(thing, "__module__", None) == module.__name__]
    for name in getattr(module, "__all__", own):
        if not name.startswith("_"):
            print_object(f"{module.__name__}.{name}", getattr(module, name))
