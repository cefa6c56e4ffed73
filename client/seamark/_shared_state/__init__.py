"""Seamark's data in a job's TCPStore: counters, and the state shared by all ranks."""
