"""Heuristic checks for mistakes in a script. They inspect its objects and source, and never affect training.

``untracked`` finds what a loop changes outside its tracked state, using ``reachable`` and ``loop_source``. ``commits``,
``between_loops`` and ``accelerate_rules`` check ``call.live`` loops.
"""
