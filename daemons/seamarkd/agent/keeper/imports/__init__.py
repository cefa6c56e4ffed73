"""Preloads modules in the fork server (the keeper), and observes the imports of its workers.

preload          imports modules before workers start, and checks that forking is still safe
first_import     handles thread counts and environment variables that a script sets before importing torch
import_recorder  records a worker's imports, up to the first one whose timing matters
used_names       collects the names that a script uses between its imports
import_log       the memory that holds the recorded imports
"""
