"""Live state: after a fault, training goes on from the memory of the ranks that live (``CallWrapper.live``).

``live`` is what the script calls, and ``trainings`` says which training a call means. After a fault the ranks tell each
other what they have (``agreement``), ``plan`` chooses the step and the senders, and ``recovery`` carries that out by
``transfer``. ``saved`` writes the state to the disk, and ``restoring`` reads it. ``misuse``, ``equal_ranks`` and
``between_loops`` name the mistakes of a script that would change its result.
"""
