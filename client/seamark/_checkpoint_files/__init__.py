"""The implementation of `seamark.checkpoints`, whose docstring explains the rules that these modules follow.

``saving`` writes a checkpoint, ``reading`` finds complete checkpoints, and ``tidying`` deletes old checkpoints.
"""
