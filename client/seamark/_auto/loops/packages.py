"""Instruments the loops in installed packages that may train. This module does not import torch.

Most modules are ruled out by the bytecode that Python has loaded anyway. The others are rewritten once, and the result
is cached in the user's cache directory. The package's own files are never written to.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import marshal
import opcode
import os
import re
import sys
from collections.abc import Callable
from pathlib import Path
from types import CodeType

from seamark._auto.loops import headers, rewriting
from seamark._auto.loops.rewriting import MAY_UPDATE, Site
from seamark._base import files
from seamark._base.user_code import FRAMEWORKS, codes_in, package_of

LEFT_ALONE = frozenset({"", "megatron", "seamark", "seamarkd", "torch", "triton", *FRAMEWORKS})
SPEAKS_OF_TRAINING = re.compile(r"(?<![a-z])train(?!_test)|Train")
JUMPS_BACK = frozenset(number for name, number in opcode.opmap.items() if "JUMP_BACKWARD" in name)
DIGEST_BYTES = 32

_with_torch: set[str] = set()
"""The packages in which a module has imported torch. Many don't declare that they depend on it."""


def may_train(module: CodeType) -> bool:
    """Whether an installed module's bytecode suggests a training loop, so that its source is worth parsing."""
    if (package := package_of(module.co_filename)) in LEFT_ALONE:
        return False
    names = f" {' '.join(module.co_names)} "
    if " torch " in names or " torch." in names:
        _with_torch.add(package)
    # A package's entry point is loaded before the modules that import torch.
    if package not in _with_torch and not ("rain" in names and SPEAKS_OF_TRAINING.search(names)):
        return False
    with_loops = (code for code in codes_in(module) if not JUMPS_BACK.isdisjoint(code.co_code[::2]))
    used = "_".join(name for code in with_loops for name in (*code.co_names, *code.co_varnames, *code.co_freevars))
    return "epoch" in used or bool(MAY_UPDATE.search(used))


def rewritten(source: bytes, path: str, module: str) -> tuple[CodeType | None, list[Site]]:
    """``rewriting.rewritten`` for an installed module, from the cache if possible."""

    def rewrite() -> bytes:
        code, sites = rewriting.rewritten(source, path, module, is_installed=True)
        return marshal.dumps((code, [(s.name, s.lines.start, s.lines.stop, s.speaks_of_training) for s in sites]))

    code, sites = marshal.loads(_cached((path, module, sys.version, sys.flags.optimize), source + _rules(), rewrite))
    return code, [Site(name, path, range(start, stop), speaks) for name, start, stop, speaks in sites]


def _cached(name: object, inputs: bytes, compute: Callable[[], bytes]) -> bytes:
    """Returns the result of ``compute()``, cached in the user's cache directory.

    An entry begins with a digest of the inputs and the result, so an outdated or damaged one is replaced.
    """
    directory = Path(os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache"), "seamark/loops")
    path = directory / hashlib.sha256(ascii(name).encode()).hexdigest()[:32]
    with contextlib.suppress(OSError), path.open("rb") as file:
        digest = file.read(DIGEST_BYTES)
        result = file.read()
        # It is code, so another user's file does not count.
        if os.fstat(file.fileno()).st_uid == os.geteuid() and digest == hashlib.sha256(inputs + result).digest():
            return result
    result = compute()
    if directory.is_absolute() and not sys.dont_write_bytecode:
        with contextlib.suppress(OSError):
            directory.mkdir(0o700, parents=True, exist_ok=True)
            files.write(path, hashlib.sha256(inputs + result).digest() + result, mode=files.PRIVATE, sync="nothing")
    return result


@functools.cache
def _rules() -> bytes:
    return b"".join(Path(path).read_bytes() for path in (rewriting.__file__, headers.__file__, __file__))
