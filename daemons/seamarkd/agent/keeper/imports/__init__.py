"""What the keeper imports for its workers, and what happens when a worker imports.

preload          importing modules before workers start; whether workers can be forked then
first_import     thread counts and variables that a script sets before it imports torch
import_recorder  a worker describes its imports, up to the first one whose time matters
import_log       the memory with that description
"""
