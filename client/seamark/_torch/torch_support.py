"""Checks that this version of torch has what Seamark needs, before something fails because of it.

It lists only names that are new in some version, or that torch does not document and may remove.
"""

from __future__ import annotations

import importlib

from seamark._base.exceptions import RestartError

NEEDED = {
    "torch.distributed.distributed_c10d": (
        "_new_process_group_helper",
        "_world",
        "_update_default_pg",
        "_unregister_all_process_groups",
    ),
    "torch.serialization": ("get_unsafe_globals_in_checkpoint",),
}


def check_torch() -> None:
    """Raise a RestartError if the installed torch lacks an API listed in `NEEDED`."""
    lacking = [
        f"{module}.{name}"
        for module, names in NEEDED.items()
        for name in names
        if not hasattr(importlib.import_module(module), name)
    ]
    if lacking:
        version = importlib.import_module("torch").__version__
        raise RestartError(
            f"Seamark does not work with torch {version}, which has no {' and no '.join(lacking)}: "
            "install another version of torch (seamark doctor knows the oldest), or a newer Seamark"
        )
