"""Replays a worker's recorded imports in its standby process, under the same conditions as in the worker.

An import may move ahead of the script's code if neither depends on the other: the import does not pick up what the
script has changed, and does not change what the script has used. Seamark's hooks are in place before either.

An import can't be undone, so the standby process exits as soon as an import has a forbidden side effect or a different
result than in the worker. The fork server then forks a new standby process, which stops before that import.
"""

from __future__ import annotations

import builtins
import contextlib
import gc
import importlib
import operator
import os
import select
import signal
import socket
import sys
import time
from collections.abc import Callable, Collection, Mapping
from dataclasses import replace
from functools import partial
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any, NoReturn

from ..base.log import log_line
from ..base.memory import MEMORY_FD
from ..base.records import PROGRESS_FD
from ..children.child_process import ChildSpec, reseed
from ..children.stderr_copy import STDERR_COPY
from ..children.worker import HeadStart, Worker, bind_to
from ..imports.first_import import READ_BY_LIBRARIES
from ..imports.import_log import (
    IMPORTING,
    WARM,
    ImportLog,
    Step,
    around_loads,
    as_part_of_importlib,
    fingerprint,
    is_standard,
    line_of,
    namespace,
    stamp,
    users_files,
)
from ..imports.preload import READ_LATER, READERS, has_opened_gpu, index_for_patches, record_readers
from ..imports.used_names import is_used
from ..shared import job_settings, system_calls

PER_START = frozenset((
    "MASTER_ADDR", "MASTER_PORT", "TORCHELASTIC_RESTART_COUNT", "TORCHELASTIC_ERROR_FILE", "SEAMARK_INCARNATION",
    "SEAMARK_GENERATION", "SEAMARK_STORE", "SEAMARK_STATE_DICT", "SEAMARK_DRILL", STDERR_COPY, PROGRESS_FD, MEMORY_FD,
))  # fmt: skip
"""Environment variables that may change when a rank restarts. Imports that read them are not run in advance."""
PER_PLACE = frozenset((
    "RANK", "ROLE_RANK", "GROUP_RANK", "WORLD_SIZE", "ROLE_WORLD_SIZE", "GROUP_WORLD_SIZE", "SEAMARK_MEMBER",
))  # fmt: skip
"""Environment variables that a standby process on a warm node cannot predict, in addition to `PER_START`.

It does not know which node's ranks it will take over, so imports that read them are not run in advance.
"""
WITHOUT_CUDA = "PYTORCH_NVML_BASED_CUDA_CHECK"
"""With this variable, `torch.cuda.is_available()` does not start CUDA."""

QUIET_SECONDS = 2.0
"""Seconds without an import in the worker before its standby starts importing, to avoid competing for the CPU."""
# A process without privileges can't take back a nice value or SCHED_IDLE, and threads would inherit them. Instead,
# after each turn a standby process sleeps for as long as it had to wait for a processor.
TURN_SECONDS = 0.05


def memory_limit(env: Mapping[str, str]) -> int:
    """Return the memory limit in bytes for a standby's imports. 0 disables them."""
    return job_settings.SPARE_MEGABYTES.read_or_default(env) << 20


def same_rank(old: ChildSpec, new: ChildSpec, unknown: Collection[str] = PER_START) -> bool:
    """Whether two workers run the same command under the same conditions, apart from the ``unknown`` variables."""
    lasting = [{name: value for name, value in spec.env.items() if name not in unknown} for spec in (old, new)]
    return old.task == new.task and lasting[0] == lasting[1]


class ImportsAhead:
    """Runs a worker's imports in advance in its standby process.

    Args:
        sock: becomes readable when the fork server needs the standby process, or has ended.
        spec: what the running worker was started with.
        source: that worker's log.
        log: this process's log.
        refused: the modules at which earlier standby processes have ended.
        foreign: the worker runs on another node, and its log is complete.
    """

    def __init__(
        self,
        sock: socket.socket,
        spec: ChildSpec,
        source: ImportLog,
        log: ImportLog,
        refused: Collection[str],
        *,
        foreign: bool = False,
    ) -> None:
        self._is_foreign = foreign
        self._unknown = PER_START | PER_PLACE if foreign else PER_START
        assert isinstance(spec.task, Worker)
        self._spec, self._task = spec, spec.task
        self._source, self._log, self._refused = source, log, refused
        self._poll = select.poll()
        self._poll.register(sock, select.POLLIN)
        self._steps: list[Step] = []
        self._done = 0
        self._readers: dict[str, set[str]] = {}
        self._variables: dict[str, str | None] = {}
        """What the imports have changed in the environment."""
        self._path = list(sys.path)
        self._added_to_path: list[str] = []
        self._told: set[str] = set()
        self._used: set[str] = set()
        """The names that the script uses before the current import."""
        self._bindings = Bindings()
        self._undo = contextlib.ExitStack()
        self._main = ModuleType("__main__")
        self._has_torch = "torch" in sys.modules
        self._outputs: list[int] = []
        self._keeper_log = 2
        self._memory = self._waited = 0
        self._turn_began = 0.0

    def run(self) -> None:
        """Replay the worker's imports until the fork server needs this standby process."""
        if self._is_foreign:
            self._steps = self._source.all_steps()
            self._import_useful()
            self._log.status = WARM
            self._poll.poll()
        while not self._is_needed(QUIET_SECONDS):
            steps = self._source.read()
            self._steps += steps
            if not steps and self._source.status != IMPORTING:
                self._import_useful()

    def _import_useful(self) -> None:
        end = next((i for i, step in enumerate(self._steps) if step.name in self._refused), len(self._steps))
        names = {name for step in self._steps[:end] for name in step.modules}
        # The keeper's torch alone is no reason to begin. But the start of a worker needs it to be visible again.
        if names - {"torch"} and ("torch" in names or not self._has_torch) and end > self._done:
            self._import_up_to(end)

    def finish(self, spec: ChildSpec) -> ChildSpec | None:
        """Prepare this standby to become a worker, and return the spec to run.

        Returns None if the imports were made for another rank, or if the source files have changed.
        """
        steps = self._steps[: self._done]
        if not steps:
            return spec
        files = {file for step in steps for file in step.files.items()}
        if not same_rank(self._spec, spec, self._unknown) or any(stamp(path) != old for path, old in files):
            return None
        self._undo.close()
        sys.path[:] = self._path + self._added_to_path
        # Python remembers which of the script's directories were missing.
        for directory in {entry for step in steps for entry in step.path}.difference(self._path):
            sys.path_importer_cache.pop(directory, None)
        before_statements({step.statement: partial(self._compare, step) for step in steps[::-1] if step.statement})
        # The script will not load these modules again, so its recorder misses them.
        for step in steps:
            self._log.append(step)
        # The script's objects are freed at its end only if nothing else holds its module.
        main, self._main = self._main, ModuleType("__main__")
        sys.stdout.flush()
        sys.stderr.flush()
        stdout, stderr = map(take_content, self._outputs)
        task = replace(self._task, head_start=HeadStart(main, stdout, stderr))
        env = {name: value for name, value in {**spec.env, **self._variables}.items() if value is not None}
        return replace(spec, task=task, env=env)

    def _compare(self, step: Step) -> None:
        """Warn if the environment or `sys.path` has changed when the script reaches an import that ran in advance."""
        expected = {**self._spec.env, **self._variables, **step.variables}
        differing = [
            name
            for name in sorted({*os.environ, *expected} - self._unknown)
            if os.environ.get(name) != expected.get(name)
            and not name.startswith(READ_LATER)
            and (name in self._readers or name in READERS or name.startswith(READ_BY_LIBRARIES))
        ]
        now, then = (
            [entry for entry in path if isinstance(entry, str) and entry not in self._added_to_path]
            for path in (sys.path, step.path)
        )
        if now != then:
            differing.append("sys.path")
        if new := [name for name in differing if name not in self._told]:
            self._told.update(new)
            with contextlib.suppress(OSError, ValueError):
                print(other_value_warning(step.name, new), file=sys.stderr, flush=True)

    def _is_needed(self, seconds: float) -> bool:
        return bool(self._poll.poll(seconds * 1000))

    def _import_up_to(self, end: int) -> None:
        self._log.note_import(self._steps[self._done].name)
        # The keeper sends first and reads the status then. So it never waits for a standby process that is importing.
        if self._is_needed(0):
            return
        began = self._turn_began = time.monotonic()
        self._waited = waited_nanoseconds()
        try:
            if not self._done:
                self._prepare()
            for step in self._steps[self._done : end]:
                self._log.note_import(step.name)
                self._import(step)
                self._done += 1
        except BaseException as error:
            self._give_up(f"it failed with {type(error).__name__}: {error}")
        self._bindings = Bindings()
        index_for_patches()
        # Otherwise the worker's first full collection would go through all these objects.
        gc.freeze()
        self._log.status = WARM
        count = sum(len(step.modules) for step in self._steps[:end])
        who = "a spare on a warm node" if self._is_foreign else f"the spare of rank {self._spec.env.get('RANK', '?')}"
        megabytes, seconds = (private_bytes() - self._memory) >> 20, time.monotonic() - began
        log_line(f"{who} has {count} modules ({megabytes} MB, {seconds:.1f} s)", self._keeper_log)

    def _prepare(self) -> None:
        """Put this process into the state that the worker had just before its script started."""
        self._memory = private_bytes()
        self._keeper_log, stdin = os.dup(2), os.dup(0)
        self._undo.callback(os.close, self._keeper_log)
        self._undo.callback(os.close, stdin)
        self._undo.callback(os.dup2, stdin, 0)
        with open(os.devnull) as null:
            os.dup2(null.fileno(), 0)
        for number in (1, 2):
            self._outputs.append(system_calls.memfd_create("seamark-output"))
            os.dup2(self._outputs[-1], number)
        # If memory runs out, the kernel is to kill this process, and not a worker. Anybody may take this back.
        with contextlib.suppress(OSError), open("/proc/self/oom_score_adj") as file:
            self._undo.callback(set_oom_score, file.read())
            set_oom_score("1000")
        # Threads and programs that an import starts inherit the mask. These two signals are meant for ranks.
        signal.pthread_sigmask(signal.SIG_SETMASK, (signal.SIGUSR1, signal.SIGUSR2))
        self._set_environment({})
        bind_to(self._task.cpus)
        reseed()
        if self._has_torch:
            native: Any = sys.modules["torch"]._C
            if hasattr(native, "_cuda_init"):
                self._undo.callback(setattr, native, "_cuda_init", native._cuda_init)
                native._cuda_init = lambda: self._give_up("it would start CUDA")
        self._main = self._task.prepare_imports()
        self._undo.callback(around_loads(self._watch))

    def _set_environment(self, changes: Mapping[str, str | None]) -> None:
        # An import must not get the chance to act in the name of the running worker.
        wanted = {**self._spec.env, **dict.fromkeys(self._unknown), **self._variables, **changes}
        os.environ.clear()
        os.environ.update({name: value for name, value in wanted.items() if value is not None})

    def _import(self, step: Step) -> None:
        self._set_environment({**step.variables, WITHOUT_CUDA: "1"})
        before = dict(os.environ)
        os.chdir(step.cwd)
        sys.path[:], sys.argv = step.path, list(step.argv)
        if step.script is not None:
            self._main.__file__ = step.script
        self._used.update(step.used)
        self._bindings.add_new_modules()
        with record_readers(self._readers):
            for name, expected in step.modules.items():
                if expected and name not in sys.modules:
                    importlib.import_module(name)
        self._check_resources()
        if read := self._unknown & self._readers.keys():
            why = "changes at a restart" if min(read) in PER_START else "is not known on a warm node"
            self._give_up(f"it reads {min(read)}, which {why}")
        if sys.path[: len(step.path)] != step.path:
            self._give_up("it changes the order of sys.path")
        if patched := self._bindings.first_change(self._used):
            self._give_up(f"it changes {patched}, which the script may use before")
        for name, expected in step.modules.items():
            if expected and fingerprint(name) != expected:
                self._give_up(f"{name} differs from the worker's, so it depends on what the script does before")
        with contextlib.suppress(ChildProcessError):
            os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
            self._give_up("it leaves a process behind")
        self._added_to_path += sys.path[len(step.path) :]
        after = dict(os.environ)
        self._variables |= {name: after.get(name) for name in before | after if before.get(name) != after.get(name)}

    def _watch(self, spec: ModuleSpec) -> contextlib.AbstractContextManager[object]:
        """Check each module before it is loaded, exiting if it is not allowed, and throttle the CPU usage."""
        if users_files(spec) or (self._task.module and spec.name == self._task.argv[0]):
            self._give_up(f"it imports {spec.name}, which is the script's own")
        if not is_standard(spec.name) and not any(spec.name in step.modules for step in self._steps):
            self._give_up(f"it imports {spec.name}, which the worker has not imported")
        if spec.name == "torch" and not self._has_torch:
            self._give_up("it imports torch, which --preload does not name")
        if time.monotonic() - self._turn_began >= TURN_SECONDS:
            self._check_resources()
            if self._is_needed((waited_nanoseconds() - self._waited) / 1e9):
                os._exit(0)
            self._turn_began, self._waited = time.monotonic(), waited_nanoseconds()
        after_load = contextlib.ExitStack()
        if is_standard(spec.name) and is_used(spec.name.rpartition(".")[2], self._used):
            # The script may have imported this module before, which no step records.
            after_load.callback(self._bindings.add, spec.name)
        return after_load

    def _check_resources(self) -> None:
        limit = memory_limit(self._spec.env)
        if private_bytes() - self._memory > limit:
            self._give_up(f"the imports take more than {limit >> 20} MB ({job_settings.SPARE_MEGABYTES})")
        if has_opened_gpu():
            self._give_up("it starts the GPU's driver")

    def _give_up(self, reason: str) -> NoReturn:
        """Record `reason` and kill this process group. An exception could be caught by the code being imported."""
        self._log.note_import(self._log.last_import()[0], reason)
        os.killpg(0, signal.SIGKILL)
        os._exit(1)


class Bindings:
    """A record of module and class attributes, used to detect monkey-patching by an import."""

    def __init__(self) -> None:
        self._seen: set[str] = set()
        self._spaces: list[tuple[str, Mapping[str, object], dict[str, object]]] = []

    def add_new_modules(self) -> None:
        for name in sys.modules.keys() - self._seen:
            self.add(name)

    def add(self, name: str) -> None:
        # The hooks of --auto-resume complete themselves when torch is imported, and no script uses them.
        if name not in sys.modules or name.startswith(("seamark._auto.", "seamark.integrations.")):
            return
        self._seen.add(name)
        module = sys.modules[name]
        if names := namespace(module):
            self._spaces.append((name, object.__getattribute__(module, "__dict__"), names))
        for key, value in names.items():
            if issubclass(type(value), type) and vars(value).get("__module__") == name:
                self._spaces.append((f"{name}.{key}", vars(value), dict(vars(value))))

    def first_change(self, used: Collection[str]) -> str | None:
        """Return the name of a replaced function, class or public setting that is among the `used` names, or None.

        Private values are ignored, because they are mostly caches and counters.
        """
        for label, now, old in self._spaces:
            if not all(map(operator.is_, old.values(), now.values())):
                is_package = label in self._seen and not is_standard(label)
                for key, value in old.items():
                    if now.get(key) is value:
                        continue
                    is_setting = type(value) in (bool, int, float, str) and not key.startswith("_")
                    is_changed = now.get(key) != value if is_setting else callable(value)
                    if is_changed and is_used(key, used, is_global_of_package=is_package):
                        return f"{label}.{key}"
                old.clear()
                old.update(now)
        return None


def before_statements(checks: dict[str, Callable[[], None]]) -> None:
    """Call each function once, before the import statement with that `line_of` runs."""
    plain = builtins.__import__

    def checked_import(*args: Any, **kwargs: Any) -> Any:
        caller = sys._getframe().f_back
        if caller is not None and (check := checks.pop(line_of(caller), None)) is not None:
            check()
        if not checks and builtins.__import__ is checked_import:
            builtins.__import__ = plain
        return plain(*args, **kwargs)

    builtins.__import__ = as_part_of_importlib(checked_import)


def other_value_warning(module: str, names: Collection[str]) -> str:
    return (
        f"seamark: {module} was imported in advance, with the {', '.join(names)} that the script had set "
        "before the restart, so it may ignore the new values; set the same values at each start, or "
        f"disable early imports with {job_settings.SPARE_MEGABYTES}=0"
    )


def private_bytes() -> int:
    """The memory of this process that no file backs."""
    with open("/proc/self/statm") as file:
        _, resident, shared, *_ = map(int, file.read().split())
    return (resident - shared) * os.sysconf("SC_PAGE_SIZE")


def waited_nanoseconds() -> int:
    """How long this thread has waited for a CPU; 0 if the kernel doesn't count that."""
    with contextlib.suppress(OSError), open("/proc/thread-self/schedstat") as file:
        return int(file.read().split()[1])
    return 0


def set_oom_score(score: str) -> None:
    with contextlib.suppress(OSError), open("/proc/self/oom_score_adj", "w") as file:
        file.write(score)


def take_content(fd: int) -> bytes:
    with open(fd, "rb") as file:
        file.seek(0)
        return file.read()
