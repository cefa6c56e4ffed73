"""Where a state outlives its process: in the hosts' ``memory`` and on the ``disk``, which have one ``interface``.

``catalog`` and ``export`` read saved steps without ranks, for ``seamark checkpoints``.
"""
