"""The part of ``seamark verify`` that runs in the ranks, and the comparison of their recordings.

``probe`` records the script's ``objects``, ``comparison`` compares the recordings, and ``guard`` protects the user's
files.
"""
