"""Restores the functions that a loop has made or chosen, such as the lambda of an LR scheduler of a later stage.

A saved state has no code. It can only name code that the new process has loaded already, and only that of the script
itself, of `LIBRARIES`, or of `MATHEMATICS`.
"""

from __future__ import annotations

import dis
import functools
import inspect
import math
import sys
import traceback
import zlib
from collections.abc import Mapping
from types import BuiltinFunctionType, CodeType, FunctionType
from typing import Any

import torch

from seamark._base.user_code import codes_in, is_training_file
from seamark._state.variables.kinds import SCALARS, find_loaded
from seamark._torch.tensors import OPERATORS

LIBRARIES = (
    "torch.optim.lr_scheduler",
    "torch.optim.swa_utils",
    "transformers.optimization",
    torch.utils.data.default_collate.__module__,
)
"""Library modules whose functions may be restored, because they only compute learning rates, averages and batches."""
MATHEMATICS = {"torch": OPERATORS, "torch.nn.functional": torch.nn.functional, "math": math}
"""The namespaces whose public functions are saved by their names. The keys are stored."""

CodeName = tuple[str, str, int]
"""A module, a qualified name, and a checksum that tells lambdas apart. It is a stored format."""

_FILE_OF_NO_GRAD = torch.no_grad()(lambda: None).__code__.co_filename


def is_restorable(thing: object) -> bool:
    """Whether ``thing`` is a function that a saved state may name."""
    if type(thing) is not FunctionType:
        return False
    # The wrapper that an LR scheduler puts around ``optimizer.step`` has a weak reference, and only sets a flag.
    is_wrapper = "__wrapped__" in vars(thing) and not is_training_file(thing.__code__.co_filename)
    return not is_wrapper and _is_allowed(thing.__globals__.get("__name__", ""), thing.__code__)


def mathematical_name(thing: Any) -> tuple[str, str] | None:
    """Returns the namespace and the name of a function of `MATHEMATICS`, such as ``torch.cos``, and otherwise None."""
    if type(thing) not in (FunctionType, BuiltinFunctionType):
        return None
    names = ((namespace, thing.__name__) for namespace in MATHEMATICS)
    return next((name for name in names if mathematical_function(*name) is thing), None)


def mathematical_function(namespace: str, name: str) -> Any:
    """Returns the function for a result of `mathematical_name`, or None if this process has none."""
    if namespace not in MATHEMATICS or name.startswith("_"):
        return None
    found = getattr(MATHEMATICS[namespace], name, None)
    return found if type(found) in (FunctionType, BuiltinFunctionType) else None


def inside_no_grad(thing: Any) -> FunctionType | None:
    """Returns the restorable function that ``thing`` wraps with ``@torch.no_grad()``, or None."""
    if type(thing) is not FunctionType or thing.__code__.co_filename != _FILE_OF_NO_GRAD:
        return None
    contexts = (getattr(cell.cell_contents, "__self__", None) for cell in thing.__closure__ or ())
    inner = vars(thing).get("__wrapped__")
    return inner if torch.no_grad in map(type, contexts) and is_restorable(inner) else None


def name_of(function: FunctionType) -> CodeName:
    """The name by which `restored` finds the function's code, also after its lines have moved."""
    return function.__globals__.get("__name__", ""), function.__code__.co_qualname, _checksum(function.__code__)


def restored(name: CodeName, slots: Mapping[str, Any]) -> FunctionType | None:
    """The function with this code, closure and defaults; None if this process can't make it."""
    module, qualified, checksum = name
    outer = _outermost(module, qualified)
    frames = (frame for frame, _ in traceback.walk_stack(sys._getframe()))
    running = [frame.f_code for frame in frames if frame.f_globals.get("__name__") == module]
    roots = [outer.__code__, *running] if type(outer) is FunctionType else running
    codes = (code for root in roots for code in codes_in(root) if code.co_qualname == qualified)
    code = next((code for code in codes if _checksum(code) == checksum and _is_allowed(module, code)), None)
    if code is None or any(_may_rebind(owner, code.co_freevars) for owner in running if code in codes_in(owner)):
        return None
    function = FunctionType(code, vars(sys.modules[module]), None, slots["__defaults__"], slots["__closure__"])
    function.__kwdefaults__ = slots["__kwdefaults__"]
    # pickle takes a function only if it is the very object that its module has.
    return outer if type(outer) is FunctionType and outer.__code__ is code else function


def is_constant(function: FunctionType, name: str) -> bool:
    """Whether the variable ``name`` of a function's closure is known to be assigned only once."""
    outer = _outermost(function.__globals__.get("__name__", ""), function.__code__.co_qualname)
    return name == "__class__" or (type(outer) is FunctionType and _assigns_once(outer.__code__, name))


@functools.cache
def _assigns_once(outer: CodeType, name: str) -> bool:
    owners = [code for code in codes_in(outer) if name in code.co_cellvars]
    return bool(owners) and not any(_may_rebind(owner, (name,)) for owner in owners)


def _outermost(module: str, qualified: str) -> Any:
    """Returns the function of a module or class that defines the function with this name, or is that function."""
    outer = find_loaded(module, qualified.partition(".<locals>")[0])
    return inspect.unwrap(outer) if type(outer) in (FunctionType, staticmethod, classmethod) else None


def _is_allowed(module: str, code: CodeType) -> bool:
    return module in LIBRARIES or is_training_file(code.co_filename)


def _checksum(code: CodeType) -> int:
    constants = [each for each in code.co_consts if type(each) in SCALARS]
    return zlib.crc32(ascii((code.co_code, code.co_names, code.co_freevars, constants)).encode())


def _may_rebind(running: CodeType, names: tuple[str, ...]) -> bool:
    """Whether a running function may assign one of these variables again. A restored closure would not see that."""
    instructions, shared = list(dis.get_instructions(running)), set(names) & set(running.co_cellvars)
    stores = [each for each in instructions if each.opname == "STORE_DEREF" and each.argval in shared]
    loops = [range(each.argval, each.offset) for each in instructions if "JUMP_BACKWARD" in each.opname]
    is_set_in_loop = any(store.offset in loop for store in stores for loop in loops)
    inner = (each for code in list(codes_in(running))[1:] for each in dis.get_instructions(code))
    is_nonlocal = any(each.opname == "STORE_DEREF" and each.argval in shared for each in inner)
    assigned = [*(store.argval for store in stores), *shared.intersection(running.co_varnames)]
    return is_set_in_loop or is_nonlocal or len(assigned) > len(shared)
