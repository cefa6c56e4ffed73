"""Standby processes, which are forked in advance and make a worker's imports before they replace it.

pool             the process of each rank that waits to replace its worker
import_ahead     it repeats the imports that the worker has recorded
foreign_imports  those imports on their way to a warm node
"""
