"""Live state: after a fault, training goes on from the memory of the ranks that live (``CallWrapper.live``).

``live`` is what the script calls. After a fault the ranks tell each other what they have (``agreement``), ``plan``
chooses the step and the senders, and ``recovery`` carries that out. If no rank has a part any more, it takes a snapshot
(``seamark.snapshots``). ``equal_ranks`` finds out which ranks can stand in for each other. ``misuse`` and
``between_loops`` name the mistakes of a script that would change its result.
"""
