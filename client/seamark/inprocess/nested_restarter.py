"""NVRx's components that tell its launcher about restarts. The daemons know of them anyway, so these do nothing."""

from __future__ import annotations

from seamark._base.ignored_arguments import ignore
from seamark.inprocess.abort import Abort
from seamark.inprocess.completion import Completion
from seamark.inprocess.initialize import Initialize
from seamark.inprocess.state import State
from seamark.inprocess.terminate import Terminate


class _Silent:
    def __init__(self, *arguments: object, **named: object) -> None:
        ignore("Wrapper", type(self).__name__)

    def __call__(self, state: State) -> State:
        return state


class NestedRestarterHandlingCompleted(_Silent, Initialize):
    """Does nothing."""


class NestedRestarterHandlingStarting(_Silent, Abort):
    """Does nothing."""


class NestedRestarterFinalized(_Silent, Completion):
    """Does nothing."""


class NestedRestarterAborted(_Silent, Terminate):
    """Does nothing."""
