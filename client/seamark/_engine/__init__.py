"""The engine of all trainings. ``track``, ``call.live`` and the frameworks' adapters are entries to it.

``training_run`` orders the sources of a state, saves, and stops at SIGTERM. ``save_schedule`` has the rules for when a
state is saved. ``snapshots`` takes them and holds the ranks' votes, and ``bad_steps`` keeps NaN out of them.
``intervals`` has the rule for how often, ``pacing`` turns that into steps, and ``step_clock`` measures for both.
``stalls`` finds ranks with loops of different lengths, and ``trainings`` says which training of a job a call means.
"""
