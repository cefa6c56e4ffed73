"""The adapters for the trainers of ``lightning``, ``torchtitan`` and ``transformers``.

``adapter`` connects a trainer to a lifecycle. Snapshots omit the ``frozen`` weights of a pretrained model.
``own_checkpoints`` finds the checkpoints that the trainers write themselves.
"""
