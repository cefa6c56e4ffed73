"""The implementation of ``seamark.Manager``: quorum, votes, cross-replica process groups, and healing.

``manager_rules`` makes the manager's decisions, ``plan`` chooses the source from which each replica group heals, and
``healing`` transfers the state.
"""
