"""``seamark.track``: a loop that stays as it is, and goes on after a fault from a snapshot of each rank's own state.

``tracked`` is what the script calls. ``pending_state`` holds a restored state until the script comes to its loop.
"""
