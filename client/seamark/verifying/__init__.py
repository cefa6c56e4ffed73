"""The part of ``seamark verify`` that runs in the ranks, and the comparison of what they record.

``probe`` records the script's ``objects``, ``comparison`` compares them, and ``guard`` protects the user's files.
"""
