"""The parts of ``--auto-resume`` that do not depend on a framework.

``attaching`` checks whether a framework can be protected, and ``trainer_adapter`` connects its loop to a lifecycle.
Snapshots include the ``attributes`` of callbacks, but not the ``frozen`` weights of a pretrained model. ``seeding``
gives a restarted script its first seed, ``launched_programs`` installs the hooks in processes that a launcher starts,
and ``found_trainings`` tells the user what is not protected.
"""
