"""Records a worker's imports of installed packages, so that its standby process can import them in advance.

Recording stops before the first import that is unsafe to run early: one that changes state which the script has already
changed (such as a seeded RNG), opens a socket or a file for writing, or loads a user module.
"""

from __future__ import annotations

import _thread
import contextlib
import ctypes
import fcntl
import opcode
import os
import signal
import stat
import sys
from collections.abc import Mapping
from importlib.machinery import ModuleSpec
from types import FrameType
from typing import Any

from .import_log import (
    IMPORTING,
    WARM,
    ImportLog,
    Step,
    around_loads,
    fingerprint,
    is_standard,
    line_of,
    namespace,
    stamp,
    users_files,
)
from .used_names import UsedNames

SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2, signal.SIGALRM, signal.SIGCHLD)
VARIABLE = "$"
"""Prefix of the keys of environment variables in `process_state`."""
START, ARITHMETIC = "start", "arithmetic"
"""Keys of `process_state` that no import may change, because the script's dependence on them can't be detected."""


class Recorder:
    """Records all subsequent imports of this process. Errors stop the recording and never reach the script."""

    def __init__(self, log: ImportLog) -> None:
        self._log = log
        self._is_on = True
        self._owner = os.getpid(), _thread.get_ident()
        self._state = process_state()
        self._touched = {START}
        """The parts of `process_state` that the script has changed or used."""
        self._files: dict[str, str] = {}
        self._users_modules = {"__main__"}
        self._step: Step | None = None
        self._depth = 0
        self._outputs: set[int] = set()
        self._used = UsedNames()
        around_loads(self._watch)

    def _watch(self, spec: ModuleSpec) -> contextlib.AbstractContextManager[None]:
        try:
            if not self._is_on or (os.getpid(), _thread.get_ident()) != self._owner:
                pass
            elif own := users_files(spec):
                self._users_modules.add(spec.name)
                self._files |= {path: stamp(path) for path in own}
                self._is_on = self._step is None
            elif not is_standard(spec.name):
                self._step = self._step or self._begin_step(spec.name)
                self._step.modules[spec.name] = ""
                return self
        except Exception:
            self._is_on = False
        if not self._is_on:
            self._used.stop()
        return contextlib.nullcontext()

    def __enter__(self) -> None:
        self._depth += 1
        self._log.status = IMPORTING

    def __exit__(self, *_: object) -> None:
        self._depth -= 1
        if self._depth == 0 and self._step is not None and os.getpid() == self._owner[0]:
            step, self._step = self._step, None
            try:
                self._end_step(step)
            except Exception:
                self._is_on = False
            self._log.status = WARM

    def _begin_step(self, name: str) -> Step:
        self._used.pause()
        script_globals = (key for module in self._users_modules for key in namespace(sys.modules.get(module)))
        self._touched |= self._changes() | self._state.keys() & {ARITHMETIC}
        self._outputs = output_descriptors()
        names = [key.removeprefix(VARIABLE) for key in self._touched if key.startswith(VARIABLE)]
        script = namespace(sys.modules["__main__"]).get("__file__")
        return Step(
            name=name,
            modules={},
            variables={name: os.environ.get(name) for name in names},
            path=[entry for entry in sys.path if isinstance(entry, str)],
            argv=list(map(str, sys.argv)),
            cwd=os.getcwd(),
            script=script,
            statement=self._statement(),
            files=self._files | ({script: stamp(script)} if script else {}),
            used=self._used.take(script_globals),
        )

    def _statement(self) -> str:
        frame: FrameType | None = sys._getframe()
        while frame is not None and frame.f_globals.get("__name__") not in self._users_modules:
            frame = frame.f_back
        return line_of(frame) if frame and opcode.opname[frame.f_code.co_code[frame.f_lasti]] == "IMPORT_NAME" else ""

    def _end_step(self, step: Step) -> None:
        if self._changes() & self._touched or output_descriptors() - self._outputs:
            self._is_on = False
        if self._is_on:
            # A package whose import has failed may have left some of its modules behind.
            step.modules |= {name: fingerprint(name) for name in filter(is_complete, step.modules)}
            self._log.append(step)
            self._files = {}
            self._used.resume()

    def _changes(self) -> set[str]:
        before, self._state = self._state, process_state()
        return {key for key in before.keys() | self._state.keys() if before.get(key) != self._state.get(key)}


def process_state() -> dict[str, object]:
    """Capture the global state that both scripts and imports may change, which makes their order matter."""
    modules: Mapping[str, Any] = sys.modules
    state: dict[str, object] = {VARIABLE + name: value for name, value in os.environ.items()}
    # A reference to a handler would keep the script's objects from being freed at its end.
    state["handlers"] = list(map(id, (*map(signal.getsignal, SIGNALS), sys.excepthook)))
    state[START] = os.getcwd(), list(sys.argv), id(sys.stdout), id(sys.stderr)
    root = getattr(modules.get("logging"), "root", None)
    if root is not None and (root.handlers or root.level != modules["logging"].WARNING):
        state["logging"] = root.level, list(map(id, root.handlers))
    if "random" in modules:
        state["random"] = modules["random"].getstate()
    if "numpy.random" in modules:
        _, keys, *rest = modules["numpy.random"].get_state()
        state["numpy"] = keys.tobytes(), rest
    if "torch" in modules:
        torch = modules["torch"]
        # The script may import within a mode of torch, which must not see these calls.
        with torch._C.DisableTorchFunction(), torch._C._DisableTorchDispatch():
            generator = torch.default_generator.get_state()
            state["torch"] = ctypes.string_at(generator.data_ptr(), generator.numel())
        settings = [torch.get_default_dtype(), torch.get_num_threads(), torch.are_deterministic_algorithms_enabled()]
        with contextlib.suppress(RuntimeError):  # torch refuses to answer if the script has used its newer settings
            settings.append(torch.get_float32_matmul_precision())
        state[ARITHMETIC] = settings
    return state


def output_descriptors() -> set[int]:
    """The sockets of this process, and the files that it has open for writing."""
    found = set()
    for fd in map(int, os.listdir("/proc/self/fd")):
        with contextlib.suppress(OSError):
            mode = os.fstat(fd).st_mode
            if stat.S_ISSOCK(mode) or (stat.S_ISREG(mode) and fcntl.fcntl(fd, fcntl.F_GETFL) & os.O_ACCMODE):
                found.add(fd)
    return found


def is_complete(module: str) -> bool:
    """Whether the module and all packages above it are loaded."""
    return not module or (module in sys.modules and is_complete(module.rpartition(".")[0]))
