"""The lifecycle of a resumable training loop, which `seamark.track` and all ``--auto-resume`` adapters share.

phases         the phases, and the pure table of transitions
lifecycle      turns an adapter's events into the work of the engine
duties         the work before a step, and the next step at which each part of it is due
drill          kills a rank once, for ``seamark run --drill``
pending_state  holds a saved state until the script reaches its position
"""
