"""The state of a training: from the script's objects to tensors and bytes, and back.

``schema`` is the format of a packed state, ``encoding`` turns it into bytes, and ``checksums`` compares tensors.
``legacy`` reads what only earlier releases have saved. ``loop_state`` is what the engine sees of a training.

``training_state`` packs and loads models and optimizers, with ``state_dicts``, ``stateful``, ``buffers`` and
``settings``. ``tracked_state`` adds what a loop without commits needs: ``gradients``, ``ddp_state`` and its position.
``own_state`` has the small objects of a loop with commits. ``loaders`` and ``random_numbers`` are for both.

``layout`` finds the ranks with equal states, ``resharding`` divides a state among other ranks, and ``transfer`` sends
one.
"""
