"""What the processes of a job share on one host.

``host_memory`` outlives the workers. ``launched`` and ``rank_sets`` identify the ranks that another launcher starts.
"""
