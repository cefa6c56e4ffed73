"""Installs the patches of the trackers, continues TensorBoard's event files, and follows the current Optuna trial."""

from __future__ import annotations

import contextlib
import functools
import io
import os
import sys
import weakref
from collections.abc import Callable
from typing import Any

from seamark._auto.files import spelling
from seamark._auto.files.classifying import decide
from seamark._auto.files.policy import Action, Operation
from seamark._auto.hooks.trackers import event_files, mlflow_runs, points, runs, wandb_rows, wandb_runs
from seamark._auto.phases import REPEATED_CODE, REPLAY
from seamark._auto.run.script_run import current_run
from seamark._base.after_import import AfterImport
from seamark._base.patching import after_call, patch

_trials: list[weakref.ref[Any]] = []


def install() -> None:
    """Patches the trackers, TensorBoard and Optuna when the script imports them."""
    patches: dict[str, Callable[[Any], object]] = {
        "wandb": wandb_runs.patch_init,
        "wandb.sdk.wandb_run": wandb_rows.patch_run,
        "wandb.sdk.wandb_setup": wandb_rows.patch_session,
        "wandb.sdk.interface.interface_shared": wandb_rows.patch_interface,
        "swanlab": points.patch_swanlab,
        "aim": points.patch_aim,
        "mlflow.tracking.client": mlflow_runs.patch_client,
        "mlflow.utils.async_logging.async_logging_queue": mlflow_runs.patch_queue,
        "tensorboard.summary.writer.event_file_writer": _patch_tensorboard,
        event_files.READER: event_files.patch_reader,
        "optuna.trial": lambda module: after_call(module.Trial, "__init__", _note_trial),
    }
    hooks = list(patches.items())
    hooks += [(target.partition(".")[0], functools.partial(runs.patch_opener, target)) for target in runs.OPENERS]
    for name, apply in hooks:
        AfterImport(name, functools.partial(_apply, name, apply)).install()


def parameters_of_trial() -> dict[str, Any]:
    """Returns the parameters that Optuna has suggested in the current trial, or an empty dict."""
    return dict(trial.params) if _trials and (trial := _trials[0]()) else {}


def after_resume() -> None:
    """Sends the trackers what they lack of the restored steps, and names those that have begun another run."""
    wandb_rows.catch_up()
    runs.name_new_runs()


def _note_trial(trial: Any) -> None:
    _trials[:] = [weakref.ref(trial)]


def _apply(name: str, apply: Callable[[Any], object]) -> None:
    # Python also imports a directory with logs that has the name of the library.
    with contextlib.suppress(AttributeError):
        apply(sys.modules[name])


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
