"""The parts of ``seamark.Manager``: quorum and votes, process groups across replica groups, and healing.

``manager_rules`` decides, ``plan`` says which group heals from which, and ``healing`` sends the state.
"""
