"""Live state: after a failure, training resumes from the memory of the surviving ranks (``CallWrapper.live``).

``live`` is the API that scripts call, and ``live_state`` holds what a process keeps across a failure. On restart, the
ranks exchange what state they have (``agreement``), and ``plan`` chooses the step and the sending ranks.
``equal_ranks`` finds ranks that are replicas of each other, ``building`` constructs the objects in a new process, and
``seeding`` seeds each step.
"""
