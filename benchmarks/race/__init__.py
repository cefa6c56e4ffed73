"""The race of `whole_run.py`: a training on two hosts with slow shared storage, which loses ranks and hosts.

`rules` and `long_run` are pure: the first times the faults and finds their costs, and the second computes 30 days from
these. `hosts` and `running` have the processes, and `report` has the tables.
"""
