"""Decides of which classes a saved state may create instances. It imports nothing, and runs no code of theirs."""

from __future__ import annotations

import dataclasses
import sys
from types import CellType

from seamark._base.user_code import is_users_class
from seamark._state.variables import kinds
from seamark._state.variables.baseline import Baseline
from seamark._state.variables.kinds import Kind, class_name
from seamark._state.variables.losses import Loss, Missing


class AllowedClasses:
    """The classes of data, of the script, of training, and of the objects in a baseline.

    Attributes:
        helpers: those whose instances are recreated only if all of their attributes can be restored.
    """

    def __init__(self, baseline: Baseline) -> None:
        self._baseline = baseline
        self.helpers: set[type] = set()

    def named(self, module: str, name: str) -> type:
        """Returns a class whose instances a saved state may create."""
        if (module, name) == class_name(CellType()):
            return CellType
        kind = kinds.find_loaded(module, name)
        if kind is None:
            known = (thing if isinstance(thing, type) else type(thing) for _, thing in self._baseline.things(object))
            kind = next((each for each in known if (each.__module__, each.__qualname__) == (module, name)), None)
        if not isinstance(kind, type):
            # A function that the loop has made, such as a key for sorting, is seldom needed again.
            raise Missing(Loss.NONE if name.endswith("<lambda>") or module == "builtins" else Loss.OPAQUE)
        is_data = issubclass(kind, kinds.CONTAINERS + kinds.NAMESPACES) or dataclasses.is_dataclass(kind)
        is_data |= module.startswith("torch.distributions.")
        if not (is_data or is_users_class(kind) or issubclass(kind, kinds.TRAINING_CLASSES) or self._has_one(kind)):
            if not self._is_helper(kind):
                raise Missing(Loss.NONE if kind in kinds.LEADING_ON else Loss.OPAQUE)
            self.helpers.add(kind)
        return kind

    def _is_helper(self, kind: type) -> bool:
        """Whether ``kind`` is a plain library class from the same module as a baseline object.

        An example is the writer that a logger creates lazily.
        """
        is_plain = kinds.container_kinds(kind) == (kinds.ATTRIBUTES,) and not hasattr(kind, "__del__")
        alike = (thing for _, thing in self._baseline.things(object) if type(thing).__module__ == kind.__module__)
        is_of_library = is_plain and kind.__module__.partition(".")[0] not in sys.stdlib_module_names
        return is_of_library and any(kinds.kind_of(thing) is Kind.OPEN for thing in alike)

    def _has_one(self, kind: type) -> bool:
        found = (thing for _, thing in self._baseline.things(kind) if type(thing) is kind)
        return kind not in kinds.LEADING_ON and any(kinds.kind_of(thing) is Kind.OPEN for thing in found)
