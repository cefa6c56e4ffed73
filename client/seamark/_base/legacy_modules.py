"""Supports running ranks of release 0.1.0 or 0.2.0 that import new Seamark files after an upgrade.

Some modules that such a rank has already loaded have since moved. With a second copy of them, the new files would miss
the rank's progress page and SIGTERM, and raise exception classes that the rank does not know. The new paths are
therefore aliased to the loaded modules.
"""

import sys

MOVED = {
    "canaries": "_worker.activity",
    "inprocess.exceptions": "_base",
    "preemption": "_worker.stops",
    "progress": "_worker.activity",
}
"""By the old path of a module that must exist only once, the folder that has it now."""


def share_loaded_modules() -> None:
    """Aliases the new module paths to any old modules that this process has already loaded."""
    for old, folder in MOVED.items():
        module = sys.modules.get(f"seamark.{old}")
        # Today's module at that path only forwards, and has no names yet while it imports this package.
        if module is not None and not all(name.startswith("__") for name in vars(module)):
            sys.modules[f"seamark.{folder}.{old.rpartition('.')[2]}"] = module
