"""Standby processes, which are forked in advance and run a worker's imports so that they can replace it.

pool             keeps a standby process for each rank
import_ahead     replays a worker's recorded imports in its standby process
foreign_imports  transfers recorded imports to a warm spare node
"""
