"""Live state: after a fault, training goes on from the memory of the ranks that live (``CallWrapper.live``).

``live`` is what the script calls, and ``live_state`` what a process keeps through a fault. Then the ranks tell each
other what they have (``agreement``), and ``plan`` chooses the step and the senders. ``equal_ranks`` finds out which
ranks can stand in for each other, ``building`` makes the objects of a new process, and ``seeding`` seeds each step.
"""
