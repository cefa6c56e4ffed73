"""The engine of all trainings. ``track``, ``call.live`` and the frameworks' adapters are entries to it.

``training_run`` orders the sources of a state, saves, and stops at SIGTERM. ``save_schedule`` has the rules for when a
state is saved. ``snapshots`` lets the ranks vote on each snapshot, ``pacing`` and ``cost`` say how many there is time
for, ``bad_steps`` keeps NaN out of them, and ``trainings`` says which training of a job a call means.
"""
