"""A worker's interface to its agent: progress reports, warnings, hangs, interrupts, SIGTERM and host memory.

calls       the interface through which a training loop reports, with or without the wrapper
connection  the socket to the agent, and the notices for the user
activity    the progress page, steps, updates and their times
hangs       the evidence of a hang, and its timeouts
errors      reports of the script's exceptions, and Seamark's own errors in hooks
stops       SIGTERM, the script's signal handlers, and the wrapper's interrupt
host        the job's memory on this host, and the ranks that another launcher starts
shell       keeps a command's shell script running through a failure

The fork server calls ``outage_report``, ``restart_guard`` and ``user_stops``.
"""
