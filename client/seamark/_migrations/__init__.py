"""Upgrades the data that earlier releases have stored. No other part of the client knows their forms.

state    a saved state
run      the directory of a run, and what preceded its record
tails    the record of what a run has appended to its logs
markers  the markers and unfinished files of ``seamark.checkpoints``

Stored files are never rewritten. Information that a release has not stored becomes None.
"""
