"""Brings ``--auto-resume`` into a process, before its script runs. Nothing here imports torch.

process            installs all hooks
script             reports the start and the end of the script, and hides Seamark's frames from its errors
launched_programs  does both in the Python processes that a launcher starts
seeding            gives a restarted script its first seed
"""
