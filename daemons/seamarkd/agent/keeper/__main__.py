"""Starts the fork server by path.

The interpreter needn't have Seamark: the fork server's modules are beside this file.
"""

from __future__ import annotations

import importlib
import importlib.util
import os
import sys
from types import ModuleType

NAME = "seamark_keeper"
"""The package's name in the job's interpreter, which may have another version of `seamarkd` installed."""


def package(directory: str) -> ModuleType:
    """Import this directory as a package, without adding it to the job's `sys.path`."""
    init = os.path.join(directory, "__init__.py")
    spec = importlib.util.spec_from_file_location(NAME, init, submodule_search_locations=[directory])
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    sys.modules[NAME] = module
    spec.loader.exec_module(module)
    return module


if __name__ == "__main__":
    # Python has put the directory of this file there; a job must not import from it.
    if not sys.flags.safe_path:
        del sys.path[0]
    package(os.path.dirname(os.path.abspath(__file__)))
    importlib.import_module(f"{NAME}.program").run(sys.argv[1:])
