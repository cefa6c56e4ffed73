"""The functions of ``--auto-resume`` that a fork server calls.

The fork server can't import Seamark at its top, so it finds this module by name. Only ``--auto-resume`` loads it.
"""

from seamark._auto.install.process import install
from seamark._auto.install.script import running_script
from seamark._auto.loops.importing import with_hooks

__all__ = ["install", "running_script", "with_hooks"]
