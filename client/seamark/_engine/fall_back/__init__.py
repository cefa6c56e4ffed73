"""Carries out the ladder of ``_base/ladder.py``.

``descent`` chooses the state that an attempt continues from, and goes a rung down if that resume differs. ``early_end``
does so if the script ends in a repeated step. ``history`` stores what the run has learned, and ``ending`` ends an
attempt whose resume is wrong.
"""
