"""Continues the script's MLflow run, and leaves out the repeated points that its server has."""

from __future__ import annotations

import contextlib
import math
import os
import sys
from collections import Counter, deque
from numbers import Integral
from typing import Any

from seamark._auto.hooks.trackers import points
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
_histories: dict[tuple[str, str], Counter[int]] = {}
"""How many points the server had at each step, by run and metric. Only a second point of a step fetches this."""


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
                _last_steps[first] = {point.key: point.step for point in run.data.to_proto().metrics}
                points.follow(script, first, is_reopened=True)
                if RESUME_STEP in os.environ:
                    # After a rollback, the new points replace those that the server shows.
                    _last_steps[first] = {}
                    points.stop_counting(script, first)
                return run
            except module.MlflowException as error:
                tell_user(f"MLflow can't continue its run {first}, and begins another one: {error.error_code}")
        run = create(client, *arguments, **named)
        if name:
            script.note(name, run.info.run_id)
            _last_steps[run.info.run_id] = {}
            points.follow(script, run.info.run_id, is_reopened=False)
        return run

    # MLflow refuses a second value of a parameter, such as the new name of the output directory.
    def log_param(client: Any, run_id: str, key: str, value: Any, *more: Any, **named: Any) -> Any:
        first = logged.get(run_id, {}).get(key, str(value))
        return log_one(client, run_id, key, value if first == str(value) else first, *more, **named)

    def log_batch(client: Any, run_id: str, metrics: Any = (), params: Any = (), *more: Any, **named: Any) -> Any:
        new = [param for param in params or () if param.key not in logged.get(run_id, ())]
        given = list(metrics or ())
        lacking = [point for point in given if not _is_repeated(client, run_id, point.key, point.step)]
        operations = log_many(client, run_id, lacking, new, *more, **named)
        return _nothing_pending() if operations is None and len(lacking) < len(given) else operations

    def log_metric(client: Any, run_id: str, key: str, value: Any, *more: Any, **named: Any) -> Any:
        # The timestamp comes before the step.
        if _is_repeated(client, run_id, key, more[1] if len(more) > 1 else named.get("step")):
            return _nothing_pending()
        return log_point(client, run_id, key, value, *more, **named)

    for function in (create_run, log_param, log_batch, log_metric):
        patch(kind, function.__name__, function)


def _is_repeated(client: Any, run: str, key: str, step: Any) -> bool:
    """Counts a point, and returns whether the server has it from an earlier attempt.

    A step may have many points, as step 0 has all those without a step. A point that goes back is always logged.
    """
    script = current_run()
    if script is None or not script.is_in_script or run not in _last_steps or not isinstance(step, Integral | None):
        return False
    number = int(step or 0)
    following = script.outputs.logger_steps.following
    name = f"{run} {key}"
    if number < following.get(name, number) - 1:
        return False
    begins_step = following.get(name) != number + 1
    following[name] = number + 1
    if begins_step:
        following.pop(f"{run} #{key}", None)
    within_step = points.count(run, f"#{key}", None)
    if number > _last_steps[run].get(key, -math.inf):
        return False
    return begins_step or (within_step is not None and within_step < _history_of(client, run, key)[number])


def _history_of(client: Any, run: str, key: str) -> Counter[int]:
    if (run, key) not in _histories:
        history = _histories[run, key] = Counter()
        # Without an answer, the points are logged again.
        with contextlib.suppress(Exception):
            history.update(point.step for point in client.get_metric_history(run, key))
    return _histories[run, key]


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
