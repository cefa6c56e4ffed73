"""No-op versions of the NVRx components that notify its launcher of restarts, which Seamark's daemons already see."""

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
    """A no-op ``initialize`` component, for compatibility with NVRx."""


class NestedRestarterHandlingStarting(_Silent, Abort):
    """A no-op ``abort`` component, for compatibility with NVRx."""


class NestedRestarterFinalized(_Silent, Completion):
    """A no-op ``completion`` component, for compatibility with NVRx."""


class NestedRestarterAborted(_Silent, Terminate):
    """A no-op ``terminate`` component, for compatibility with NVRx."""
