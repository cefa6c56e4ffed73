"""Brings ``--auto-resume`` into a process, before its script runs. Nothing here imports torch.

process            installs all hooks
script             reports the start and the end of the script
launched_programs  does both in the Python processes that a launcher starts
seeding            gives a restarted script its first seed
tracebacks         hides Seamark's frames from the script's errors
"""
