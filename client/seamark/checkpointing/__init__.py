"""The parts of `seamark.checkpoints`. Its docstring explains the rules that they follow.

``saving`` writes a checkpoint, ``reading`` finds the complete ones, and ``tidying`` removes old ones.
"""
