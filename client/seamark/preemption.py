"""Saves a checkpoint before this host shuts down, for example when a spot instance is preempted.

    seamark.on_preemption(lambda: seamark.checkpoints.save("ckpt", step, state()))

The agent of such a host (after a preemption notice, ``seamark drain``, or at the end of an allocation) sends SIGTERM to
every worker and gives it half a minute or more. A signal handler could run in the middle of an optimizer's step, so the
function runs at the next ``call.ping()``, between two steps.
"""

from seamark._worker.stops.preemption import (
    EXIT_CODE,
    attach,
    end_at_sigterm,
    has_sigterm,
    on_preemption,
    preempted,
    take_sigterm_back,
)

__all__ = ["EXIT_CODE", "attach", "end_at_sigterm", "has_sigterm", "on_preemption", "preempted", "take_sigterm_back"]
