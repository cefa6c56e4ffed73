"""Modules that the fork server (the keeper) shares with the client library.

The job's interpreter needn't have Seamark. So this package loads them by path, from the client that was
installed with this keeper. They may import only the standard library and, by relative imports, each other.

    after_import    calls a function when the script imports a module
    code_copy       makes the job's copy of Seamark
    debuggers       notices when the user quits a debugger
    init_again      lets a script call `init_process_group` a second time
    job_settings    the job's variables, with their ``setting_types``
    kept_sources    keeps the user's files as they were at the job's start
    logger_packages recognizes the processes of loggers
    main_script     loads a script into `__main__`
    marks           tags the processes that a worker starts
    open_files      raises the limit of descriptors, and restores it for workers
    own_descriptor  keeps the job's memory from programs that a worker starts
    patching        replaces functions, for the other modules here
    source_files    logs the user's files that a worker runs
    system_calls    pidfds and files in memory
    torch_threads   waits for torch's threads at the end
"""

import os
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from seamark._base import (
        after_import,
        code_copy,
        debuggers,
        job_settings,
        kept_sources,
        logger_packages,
        main_script,
        marks,
        open_files,
        own_descriptor,
        source_files,
        system_calls,
    )
    from seamark._torch import init_again, torch_threads

__all__ = [
    "DIRECTORIES",
    "after_import",
    "code_copy",
    "debuggers",
    "init_again",
    "job_settings",
    "kept_sources",
    "logger_packages",
    "main_script",
    "marks",
    "open_files",
    "own_descriptor",
    "source_files",
    "system_calls",
    "torch_threads",
]

# An installation has both packages in one directory. A checkout has them in daemons/ and client/.
_root = os.path.abspath(os.path.join(__file__, *[os.pardir] * 5))
if not os.path.isdir(os.path.join(_root, "seamark", "_base")):
    _root = os.path.join(os.path.dirname(_root), "client")

DIRECTORIES = {name: os.path.join(_root, name) for name in ("seamark/_base", "seamark/_torch")}
"""The directories of the shared modules, by their path in an installation."""
__path__ = list(DIRECTORIES.values())
