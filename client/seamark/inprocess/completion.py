"""The base class of components for ``Wrapper(completion=...)``, called once the function has returned on all ranks."""

from seamark.inprocess.base import Component


class Completion(Component):
    """A component that is called once the wrapped function has returned on all ranks."""
