"""Continues the script's MLflow run, and leaves out the repeated points that its server has."""

from __future__ import annotations

import math
import os
import sys
from collections import deque
from numbers import Integral
from typing import Any

from seamark._auto.hooks.trackers.runs import next_run
from seamark._auto.run.script_run import current_run
from seamark._base.environment import RESUME_STEP
from seamark._base.patching import patch
from seamark._state.logger_flush import WITHOUT_OBJECT
from seamark._worker.connection.notices import tell_user

MOST_BATCHES = 100
"""The number of MLflow's latest asynchronous batches that a snapshot waits for. MLflow writes them in order."""

_last_steps: dict[str, dict[str, int]] = {}
"""For each run that the script has opened, the last step of each metric that the server had then."""


def patch_client(module: Any) -> None:
    """Patches MLflow's ``create_run`` to reopen the earlier attempt's run.

    ``start_run`` and Lightning's logger call ``create_run`` only if the user has given no id.
    """
    kind, logged = module.MlflowClient, dict[str, dict[str, str]]()
    create, log_one, log_many = kind.create_run, kind.log_param, kind.log_batch
    log_point = kind.log_metric

    def create_run(client: Any, *arguments: Any, **named: Any) -> Any:
        script = current_run()
        if script is None:
            return create(client, *arguments, **named)
        name, first = next_run(script, "mlflow")
        if first:
            try:
                client.update_run(first, status="RUNNING")
                logged[first] = (run := client.get_run(first)).data.params
                # After a rollback, the new points replace those that the server shows.
                points = () if RESUME_STEP in os.environ else run.data.to_proto().metrics
                _last_steps[first] = {point.key: point.step for point in points}
                return run
            except module.MlflowException as error:
                tell_user(f"MLflow can't continue its run {first}, and begins another one: {error.error_code}")
        run = create(client, *arguments, **named)
        if name:
            script.note(name, run.info.run_id)
            _last_steps[run.info.run_id] = {}
        return run

    # MLflow refuses a second value of a parameter, such as the new name of the output directory.
    def log_param(client: Any, run_id: str, key: str, value: Any, *more: Any, **named: Any) -> Any:
        first = logged.get(run_id, {}).get(key, str(value))
        return log_one(client, run_id, key, value if first == str(value) else first, *more, **named)

    def log_batch(client: Any, run_id: str, metrics: Any = (), params: Any = (), *more: Any, **named: Any) -> Any:
        new = [param for param in params or () if param.key not in logged.get(run_id, ())]
        points = list(metrics or ())
        lacking = [point for point in points if not _is_repeated(run_id, point.key, point.step)]
        operations = log_many(client, run_id, lacking, new, *more, **named)
        return _nothing_pending() if operations is None and len(lacking) < len(points) else operations

    def log_metric(client: Any, run_id: str, key: str, value: Any, *more: Any, **named: Any) -> Any:
        # The timestamp comes before the step.
        if _is_repeated(run_id, key, more[1] if len(more) > 1 else named.get("step")):
            return _nothing_pending()
        return log_point(client, run_id, key, value, *more, **named)

    for function in (create_run, log_param, log_batch, log_metric):
        patch(kind, function.__name__, function)


def _is_repeated(run: str, key: str, step: Any) -> bool:
    """Counts a point, and returns whether it begins a step that the server has from an earlier attempt.

    Further points of the same step are always logged, because the server may lack them.
    """
    script = current_run()
    if script is None or not script.is_in_script or run not in _last_steps or not isinstance(step, Integral | None):
        return False
    number = int(step or 0)
    following = script.outputs.logger_steps.following
    name = f"{run} {key}"
    if number < following.get(name, number):
        return False
    following[name] = number + 1
    return number <= _last_steps[run].get(key, -math.inf)


def _nothing_pending() -> Any:
    """Returns a result for a call that was left out. The script may wait for it."""
    return sys.modules["mlflow.utils.async_logging.run_operations"].RunOperations([])


def patch_queue(module: Any) -> None:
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
