"""The part of ``seamark verify`` that runs in the ranks, and the comparison of what they record."""
