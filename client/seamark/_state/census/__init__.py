"""Finds what a process has that no snapshot holds, and reports it as obstacles to a resume.

The census is a part of each snapshot. It starts from the script's variables and calls, and never searches the heap.

rule        the pure rules: a finding's rung, which queues feed the loop, and how a snapshot meets unfinished work
iterators   finds the iterators that advance without being counted
handovers   records the work that the script gives to threads and processes, and the items that it takes from them
feeds       finds the queues, lists and pipes that feed the loop, and whose calls are not seen
uses        finds the objects that running code names
threads     tells from a thread's stack what it is doing
simulators  finds the environments whose state is in compiled code or in another process
census      combines these modules for one training loop
"""
