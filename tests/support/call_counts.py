"""Counts the calls that a piece of code makes."""

import gc
import sys


def count_calls(function):
    """Runs ``function``, and returns the number of its calls of functions in Python and C.

    cProfile would also count the threads and the finalizers that earlier tests have left.
    """
    events = []
    was_enabled = gc.isenabled()
    gc.disable()
    sys.setprofile(lambda frame, event, argument: events.append(event))
    try:
        function()
    finally:
        sys.setprofile(None)
        if was_enabled:
            gc.enable()
    return events.count("call") + events.count("c_call")
