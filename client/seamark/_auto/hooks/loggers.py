"""Resumes Weights & Biases, MLflow and TensorBoard runs, and tracks the current Optuna trial.

An id or a resume setting that the user gives always wins.
"""

from __future__ import annotations

import contextlib
import functools
import glob
import io
import os
import sys
import traceback
import weakref
from collections import Counter, deque
from collections.abc import Callable
from pathlib import Path
from typing import Any

from seamark._auto.files import spelling
from seamark._auto.files.classifying import decide
from seamark._auto.files.policy import Action, Operation
from seamark._auto.hooks.callers import folder_of_script
from seamark._auto.phases import IN_LOOP, REPEATED_CODE, REPLAY
from seamark._auto.run.script_run import ScriptRun, current_run
from seamark._base.after_import import AfterImport
from seamark._base.environment import RESUME_STEP
from seamark._base.job_settings import LOGGER_TIMEOUT
from seamark._base.patching import after_call, patch
from seamark._base.shown_paths import shown_path
from seamark._base.user_code import has_hooks
from seamark._objects.locations import any_store
from seamark._objects.saves import ROLLBACK
from seamark._state.logger_flush import WITHOUT_OBJECT
from seamark._worker.connection.notices import tell_user

NOT_CONTINUED = ("aim", "clearml", "comet_ml", "neptune", "neptune_scale", "swanlab", "trackio")
"""The loggers that open a run at each start, and that this module does not patch."""
LATER_RUN = "after a rollback"
"""Ends the name of the `Note` with the step of the latest ``--resume-step``, and the W&B run that it has begun."""
EVENT_READER = "tensorboard.backend.event_processing.event_accumulator"
UNCOUNTED_STEPS = (
    "W&B numbers this run's points itself, as with sync_tensorboard or in shared mode. After the resume, its curves "
    "may have the repeated steps twice, and later points at other steps. Plot them against a step that the script logs"
)
WANDB_FLUSH, WANDB_FLUSH_SECONDS = "x_transaction_log_flush_interval", 0.1
"""W&B can't flush on request. Its process writes every 15 s by default, and drops the rest if the rank is killed."""
WANDB_HEADER, WANDB_BLOCK = 7, 32768
"""Sizes in W&B's local file, in bytes. A release without `WANDB_FLUSH` writes only whole blocks until its run ends."""
LOST_POINTS = (
    "W&B's curves may have a gap before the resumed step: this release of W&B drops its latest points if a rank is "
    "killed. wandb 0.31 and later keep them"
)
MOST_BATCHES = 100
"""The number of MLflow's latest asynchronous batches that a snapshot waits for. MLflow writes them in order."""

_counts = Counter[str]()
_trials: list[weakref.ref[Any]] = []


def install() -> None:
    """Patches Weights & Biases, MLflow, TensorBoard and Optuna when the script imports them."""
    patches: dict[str, Callable[[Any], object]] = {
        "wandb": _patch_wandb,
        "wandb.sdk.wandb_run": _patch_wandb_steps,
        "mlflow.tracking.client": _patch_mlflow,
        "mlflow.utils.async_logging.async_logging_queue": _patch_mlflow_queue,
        "tensorboard.summary.writer.event_file_writer": _patch_tensorboard,
        EVENT_READER: lambda module: after_call(module.EventAccumulator, "__init__", _name_partial_curves),
        "optuna.trial": lambda module: after_call(module.Trial, "__init__", _note_trial),
    }
    for name, apply in patches.items():
        AfterImport(name, functools.partial(_apply, name, apply)).install()


def parameters_of_trial() -> dict[str, Any]:
    """Returns the parameters that Optuna has suggested in the current trial, or an empty dict."""
    return dict(trial.params) if _trials and (trial := _trials[0]()) else {}


def name_new_runs() -> None:
    """Warns about each logger that the script has started, and whose run Seamark does not continue.

    A script may import a logger without using it, but only one that is in use has a thread.
    """
    frames = (frame for top in sys._current_frames().values() for frame, _ in traceback.walk_stack(top))
    of_libraries = (frame for frame in frames if not has_hooks(frame.f_code.co_filename))
    packages = {str(frame.f_globals.get("__name__")).partition(".")[0] for frame in of_libraries}
    for package in sorted(packages.intersection(NOT_CONTINUED)):
        tell_user(
            f"Seamark does not continue the runs of {package}. Unless the script gives it the same id each time, "
            "each restart begins another run, with a part of the curves. The points of repeated steps are logged twice"
        )


def _note_trial(trial: Any) -> None:
    _trials[:] = [weakref.ref(trial)]


def _apply(name: str, apply: Callable[[Any], object]) -> None:
    # Python also imports a directory with logs that has the name of the library.
    with contextlib.suppress(AttributeError):
        apply(sys.modules[name])


def _next_run(script: ScriptRun, library: str) -> tuple[str, str | None]:
    """Returns the `Note` name for the logger run that the script is opening, and its earlier id, if any."""
    if not script.is_in_script or (script.position.phase in IN_LOOP and _counts[library]):
        # A restart skips the earlier iterations of the loop, so the runs that it opens can't be counted.
        return "", None
    _counts[library] += 1
    name = f"{library} run {_counts[library]} of rank {script.record.rank}"
    return name, script.notes.get(name) if script.has_state and script.is_repeated else None


def _patch_wandb(wandb: Any) -> None:
    original = wandb.init

    def init(*arguments: Any, **named: Any) -> Any:
        script = current_run()
        if script is None or (wandb.run is not None and not named.get("reinit")):
            return original(*arguments, **named)
        name, first = _next_run(script, "wandb")
        settings = named.get("settings") or {}
        first, new_at = _after_rollback(script, name, first) if first else (None, 0)

        def given(option: str, setting: str) -> Any:
            value = settings.get(setting) if isinstance(settings, dict) else getattr(settings, setting, None)
            # For W&B, resume=False is the same as no value.
            return named.get(option) or value or os.environ.get(f"WANDB_{setting.upper()}") or None

        is_free = given("resume", "resume") in (None, "allow") and given("id", "run_id") in (None, first)
        if (
            first
            and not new_at
            and is_free
            and not any(given(option, option) for option in ("resume_from", "fork_from"))
        ):
            # The configuration may have a new port or the new name of the output directory.
            named = {"allow_val_change": True, **named, "id": first, "resume": "allow"}
        _flush_often(wandb)
        # W&B may be the first to create the script's output folder.
        with folder_of_script(given("dir", "root_dir") or os.environ.get("WANDB_DIR")):
            run = original(*arguments, **named)
        if name and isinstance(run.id, str):
            earlier = _earlier_directories(script, name, run.dir, is_resumed=bool(first))
            _link_earlier_files(script, earlier, run.dir)
            if earlier and not _has_flush_interval(wandb) and _is_cut_off(earlier[-1]):
                tell_user(LOST_POINTS)
            if first and (text := _wandb_note(first, run.id, new_at)):
                tell_user(text)
            # The old run stays the current one until the rollback has happened.
            script.note(*((f"{name} {LATER_RUN}", [new_at, run.id]) if new_at else (name, run.id)))
        return run

    patch(wandb, "init", init)


def _patch_wandb_steps(module: Any) -> None:
    """Patches W&B so that a point without a ``step`` gets the one that it has in an undisturbed run."""
    original = module.Run._log

    def log_late(run: Any, data: Any, step: int, commits: bool) -> None:
        # The script may have finished that run.
        with contextlib.suppress(Exception):
            original(run, data, step, commits)

    def log(run: Any, data: Any, step: int | None = None, commit: bool | None = None) -> None:
        script = current_run()
        if script is None or not script.is_in_script:
            original(run, data, step, commit)
            return
        if not _counts_steps(script, run):
            if step is None and script.has_state and run.settings.mode != "disabled":
                tell_user(UNCOUNTED_STEPS)
            original(run, data, step, commit)
            return
        steps = script.outputs.logger_steps
        commits = step is None if commit is None else bool(commit)
        counted = steps.count(run.id, step, commits=commits)
        if step is not None or not steps.is_continued[run.id]:
            original(run, data, step, commit)
        elif script.position.phase in REPEATED_CODE:
            script.outputs.skipped_points.append(functools.partial(log_late, run, dict(data), counted, commits))
        elif script.position.phase not in REPLAY:
            original(run, data, counted if steps.are_restored else None, commits)

    patch(module.Run, "_log", log)


def _counts_steps(script: ScriptRun, run: Any) -> bool:
    """Whether Seamark can count the steps of a W&B run. The first call finds the step with which they begin."""
    if sys.modules["wandb"].patched["tensorboard"]:
        # W&B then ignores a given step.
        return False
    steps = script.outputs.logger_steps
    name = f"first step of W&B's run {run.id}"
    is_continued = steps.is_continued.setdefault(run.id, script.has_state and name in script.notes)
    if run.id in steps.following:
        return True
    if run.settings.mode in ("shared", "disabled"):
        return False
    if not (is_continued and (steps.are_restored or script.position.phase in REPLAY)):
        try:
            script.note(name, run.step)
        except Exception:
            # The question is Seamark's, so a failure to answer it must not end the script.
            return False
    steps.following[run.id] = script.notes[name]
    return True


def _has_flush_interval(wandb: Any) -> bool:
    return WANDB_FLUSH in getattr(wandb.Settings, "model_fields", ())


def _flush_often(wandb: Any) -> None:
    """Shortens the flush interval of W&B's session, unless the user has set one. ``wandb.init`` may override it."""
    if _has_flush_interval(wandb) and LOGGER_TIMEOUT.read():
        settings = wandb.sdk.wandb_setup.singleton().settings
        if WANDB_FLUSH not in settings.model_fields_set:
            setattr(settings, WANDB_FLUSH, WANDB_FLUSH_SECONDS)


def _is_cut_off(directory: str) -> bool:
    """Whether the process of W&B that had this ``run.dir`` has ended without writing the last block of its file."""
    files = Path(directory).parent.glob("run-*.wandb")
    try:
        sizes = [file.stat().st_size for file in files]
    except OSError:
        return False
    return any(size == WANDB_HEADER or size % WANDB_BLOCK == 0 for size in sizes)


def _earlier_directories(script: ScriptRun, name: str, directory: str, *, is_resumed: bool) -> list[str]:
    """Records the new ``run.dir`` of a W&B run, and returns those of its earlier attempts, the oldest first."""
    note = f"directories of {name}"
    earlier = script.notes.get(note, []) if is_resumed else []
    script.note(note, [*earlier, script.record.portable(spelling.spelled(directory))])
    return [script.record.absolute(each) for each in earlier]


def _link_earlier_files(script: ScriptRun, earlier: list[str], directory: str) -> None:
    """Links into the new ``run.dir`` of a resumed W&B run what the script has written into the earlier ones."""
    for before in reversed(earlier):
        for entry in glob.glob("*", root_dir=before, include_hidden=True):
            if script.outputs.journal.has(path := os.path.join(before, entry)) and not os.path.islink(path):
                # A later attempt may have replaced the file.
                with contextlib.suppress(OSError):
                    os.symlink(os.path.relpath(path, directory), os.path.join(directory, entry))


def _after_rollback(script: ScriptRun, name: str, first: str) -> tuple[str, int]:
    """Returns the id of the current W&B run, and the step of a ``--resume-step`` that needs a new run, or 0.

    W&B drops points below a run's last step, and can rewind a run only in a preview that not all servers have.
    """
    step, later = script.notes.get(f"{name} {LATER_RUN}") or (0, "")
    if step and _has_gone_back(script, step):
        script.note(name, first := later)
    # A scheduler repeats the option, which then has no effect. A trainer opens its loggers after the rollback.
    wanted = int(os.environ.get(RESUME_STEP) or 0)
    return first, wanted if wanted and (wanted != step or not _has_gone_back(script, wanted)) else 0


def _has_gone_back(script: ScriptRun, step: int) -> bool:
    stores = (any_store(script.record.absolute(each.directory)) for each in script.saved)
    return any(ROLLBACK.format(step=step) in store.listing().objects for store in stores)


def _wandb_note(first: str, now: str, gone_back_to: int) -> str:
    """Returns what the user must know if the W&B run ``now`` follows the run ``first``; empty if it continues that."""
    if gone_back_to and now == first:
        return (
            f"W&B keeps the points of its run {first} after step {gone_back_to}, and drops new ones for the same "
            "steps. To see them, give wandb.init another id, or none"
        )
    if gone_back_to:
        return f"W&B drops points for steps that it has already, so --resume-step begins a new W&B run after {first}"
    if now != first:
        return (
            "W&B begins another run at each restart, because wandb.init gets another id, or a setting that prevents "
            "a resume. Without these, Seamark continues the first run"
        )
    return ""


def _patch_mlflow(module: Any) -> None:
    """Patches MLflow's ``create_run`` to reopen the earlier attempt's run.

    ``start_run`` and Lightning's logger call ``create_run`` only if the user has given no id.
    """
    kind, logged = module.MlflowClient, dict[str, dict[str, str]]()
    create, log_one, log_many = kind.create_run, kind.log_param, kind.log_batch

    def create_run(client: Any, *arguments: Any, **named: Any) -> Any:
        script = current_run()
        if script is None:
            return create(client, *arguments, **named)
        name, first = _next_run(script, "mlflow")
        if first:
            try:
                client.update_run(first, status="RUNNING")
                logged[first] = (run := client.get_run(first)).data.params
                return run
            except module.MlflowException as error:
                tell_user(f"MLflow can't continue its run {first}, and begins another one: {error.error_code}")
        run = create(client, *arguments, **named)
        if name:
            script.note(name, run.info.run_id)
        return run

    # MLflow refuses a second value of a parameter, such as the new name of the output directory.
    def log_param(client: Any, run_id: str, key: str, value: Any, *more: Any, **named: Any) -> Any:
        first = logged.get(run_id, {}).get(key, str(value))
        return log_one(client, run_id, key, value if first == str(value) else first, *more, **named)

    def log_batch(client: Any, run_id: str, metrics: Any = (), params: Any = (), *more: Any, **named: Any) -> Any:
        new = [param for param in params or () if param.key not in logged.get(run_id, ())]
        return log_many(client, run_id, metrics, new, *more, **named)

    for function in (create_run, log_param, log_batch):
        patch(kind, function.__name__, function)


def _patch_mlflow_queue(module: Any) -> None:
    """Lets snapshots wait for what MLflow logs asynchronously. Its own flush would restart its threads."""
    original, pending = module.AsyncLoggingQueue.log_batch_async, deque[Any](maxlen=MOST_BATCHES)

    def flush() -> None:
        while pending:
            pending.popleft().wait()

    def log_batch_async(*arguments: Any, **named: Any) -> Any:
        pending.append(operations := original(*arguments, **named))
        if flush not in WITHOUT_OBJECT:
            WITHOUT_OBJECT.append(flush)
        return operations

    patch(module.AsyncLoggingQueue, "log_batch_async", log_batch_async)


def _patch_tensorboard(module: Any) -> None:
    """Patches TensorBoard so that event files are truncated on resume, like other logs.

    ``purge_step`` would not work, because different tags may count in steps, epochs or samples.
    """
    kind, add = module.EventFileWriter, module.EventFileWriter.add_event

    def add_late(writer: Any, event: Any) -> None:
        if not getattr(writer, "closed", False):
            add(writer, event)
            return
        with io.FileIO(writer._file_name, "a") as file:
            module.RecordWriter(file).write(event.SerializeToString())

    def add_event(writer: Any, event: Any) -> None:
        run = current_run()
        # The phase comes first, because a step must not pay for resolving the path.
        if run and run.position.phase in REPLAY and run.has_state and event.HasField("summary"):
            directory = spelling.spelled(os.fspath(writer.get_logdir()))
            if decide(run.outputs, Operation.LOG_POINT, directory) is Action.SKIP:
                if run.position.phase in REPEATED_CODE:
                    run.outputs.skipped_points.append(functools.partial(add_late, writer, event))
                return
        add(writer, event)

    def follow(writer: Any) -> None:
        run = current_run()
        path = getattr(writer, "_file_name", "")
        if run and run.is_in_script and os.path.isfile(path):
            spelling.learn_from_write(path, run.record)
            run.outputs.logs.add_event_file(spelling.spelled(path), writer)

    patch(kind, "add_event", add_event)
    after_call(kind, "__init__", follow)
    after_call(kind, "close", lambda writer: setattr(writer, "closed", True))


def _name_partial_curves(reader: Any) -> None:
    """Warns if an ``EventAccumulator`` reads a single file in a directory that an earlier attempt has written to."""
    run = current_run()
    path = getattr(reader, "path", "")
    if run is None or not run.is_in_script or not os.path.isfile(path):
        return
    directory = os.path.dirname(spelling.spelled(os.fspath(path)))
    if any(os.path.dirname(each) == directory and os.path.exists(each) for each in run.outputs.journal.marks["events"]):
        tell_user(
            f"the script reads a single file of TensorBoard in {shown_path(directory)}, where each restart has "
            "begun a new one. A plot of that file has only a part of the curves, but TensorBoard shows them whole"
        )
