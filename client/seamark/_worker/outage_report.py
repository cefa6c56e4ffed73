"""Tells the coordinator about the exception that ends the script, such as an outage of the network or of storage.

Only the process itself has the exception with its base classes and causes. The end of its log does not.
"""

from __future__ import annotations

import sys
from contextlib import suppress

from seamark._failures.exceptions import causes
from seamark._failures.outages import outage_in
from seamark._objects.store import BucketUnreachableError


def report_if_outage(error: BaseException, earlier_state: str = "") -> None:
    """Reports the exception that ends the script, if it comes from an outage or a training has begun. It never raises.

    If a wrong resume has caused the exception, the job falls back instead. The fork server looks this function up by
    name.

    ``earlier_state`` is the run's directory, if an earlier job has saved a state there.
    """
    # An error here would replace the script's own.
    with suppress(Exception):
        is_failure = not isinstance(error, SystemExit) or error.code
        if is_failure and any(isinstance(each, BucketUnreachableError) for each in causes(error)):
            from seamark._worker.connection.notices import report_unreachable_bucket

            report_unreachable_bucket()
        if is_failure and (cause := outage_in(error)):
            # Imported only here: any other exception ends the script without the sockets' import time.
            from seamark._worker.connection.notices import report_outage

            report_outage(cause, earlier_state)
        elif training_errors := sys.modules.get("seamark._worker.errors.training_errors"):
            training_errors.judge_end(error)
            if is_failure:
                training_errors.report_training_error(error)
