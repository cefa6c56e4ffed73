"""Storage backends that let training state outlive its process.

``memory`` (host memory) and ``disk`` implement the same ``interface``, and ``prefetch`` reads from both during the
script's setup. ``catalog``, ``step_contents`` and ``export`` read checkpoints without running any ranks, for
``seamark checkpoints``.
"""
