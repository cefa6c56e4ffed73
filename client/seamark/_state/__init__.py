"""Serializes a run's state from the script's objects to tensors and bytes, and restores it.

``schema`` defines the packed state format, ``encoding`` and ``skeletons`` convert it to bytes and back, and
``checksums`` compares tensors. ``loop_state`` is the engine's interface to a run's state.

``training_state`` packs and loads models and optimizers, using ``state_dicts``, ``stateful``, ``buffers`` and
``settings``. For loops without ``live.commit()``, ``tracked_state`` adds ``gradients``, ``ddp_state`` and the loop
position. For loops with commits, ``own_state`` holds the small objects. Both kinds of loop use ``loaders`` and, for RNG
state, ``random_numbers``.

``subclasses`` handles tensor subclasses such as torchao's, ``paged_state`` the paged optimizers of bitsandbytes, and
``extra_state`` the pickles of Transformer Engine.

``loop_position`` defines the loop position, ``variables`` saves the script's variables, and ``megatron`` saves
Megatron-Core's state. ``trained`` finds the tensors that an optimizer updates, ``unchanged`` omits frozen weights,
``last_bits`` compares them across hardware, and ``finite`` detects NaN and inf. During a restore, ``in_place``
preserves tensor addresses and ``restore_check`` verifies the result. ``changes`` applies new settings to it.
``first_weights`` keeps the weights for code that runs again before the restore.
``census`` finds what no snapshot holds. ``known_losses`` tells the verdict what a restore has lost.
``logger_flush`` flushes the script's loggers before a snapshot. ``pretrained`` describes models for an export.
``withheld`` keeps secrets out of a state.

``layout`` finds ranks with identical state, ``resharding`` redistributes a state to a different set of ranks, and
``transfer`` sends a state between ranks.
"""
