"""Utilities shared by all parts of the fork server (the keeper). The agent also uses most of them.

requests    reading the values in a request
records     the processes that were started, and their progress pages
memory      the job's memory on this node, which outlives workers, keepers and agents
processes   /proc and signals
huge_pages  pages of 2 MiB for what a worker allocates
log         writing to `keeper.log`
"""
