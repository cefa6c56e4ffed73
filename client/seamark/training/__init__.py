"""The state of a training, as `seamark.track` and ``CallWrapper.live`` both see it.

``state`` turns the script's objects into tensors and plain data, and back; ``plain``, ``stateful``, ``buffers`` and
``settings`` are its parts. ``data`` and ``positions`` continue a loader. ``trainings`` says which training a call
means. ``saved`` writes a state to the disk, ``restoring`` reads it, and ``resharding`` divides it among other ranks.
The ranks talk in ``group``, and send states by ``transfer``. ``loop_source``, ``reach`` and ``outsiders`` find what a
loop uses beside its state.
"""
