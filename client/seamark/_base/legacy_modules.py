"""For a rank of release 0.1.0 or 0.2.0 that first uses a part of Seamark after an upgrade, and so imports new files.

Some modules that it has loaded already have other paths now. With a second copy of these, the new files would miss its
progress page and its SIGTERM, and raise exceptions that it does not know. So they get the loaded ones.
"""

import sys

MOVED = {"canaries": "_worker", "inprocess.exceptions": "_base", "preemption": "_worker", "progress": "_worker"}
"""By the old path of a module that must exist only once, the folder that has it now."""


def share_loaded_modules() -> None:
    """Makes the new paths lead to the old modules, in a process that has such."""
    for old, folder in MOVED.items():
        module = sys.modules.get(f"seamark.{old}")
        # Today's module at that path only forwards, and has no names yet while it imports this package.
        if module is not None and not all(name.startswith("__") for name in vars(module)):
            sys.modules[f"seamark.{folder}.{old.rpartition('.')[2]}"] = module
