"""What a loop changes beside the states of its models and optimizers: variables, attributes, items, tensors.

A new process runs the script's set-up again, and so has most objects already. The ``baseline`` is what the variables
lead to when the loop begins, and a snapshot has only what has changed since. So a data set costs nothing, and a new
process keeps its own files, devices and arguments.

``scopes`` reads and sets the variables, and ``liveness`` leaves out those that are never read again. ``kinds`` sorts
objects, and ``watches`` finds changes in large ones. ``writer`` turns the changes into plain data, whose format it
describes, and ``reader`` applies them, with ``functions`` for closures. ``clocks`` keeps timers running, and
``variables`` puts all this together.
"""
