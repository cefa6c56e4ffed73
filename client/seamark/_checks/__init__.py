"""All guesses about the mistakes of a script. They read its objects and its source, and never change the training.

``untracked`` finds what a loop changes beside its state, with ``reachable`` and ``loop_source``. ``commits``,
``between_loops`` and ``accelerate_rules`` check a loop of ``call.live``, and ``callbacks`` what a framework's
checkpoint leaves out.
"""
