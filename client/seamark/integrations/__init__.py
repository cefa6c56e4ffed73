"""Integrations that let training frameworks resume after a failure.

The modules named after frameworks are public. Import only the module for the framework that you use.

``auto_resume`` is the entry point of ``seamark run --auto-resume``: it waits for the script to import a framework, and
attaches the adapter in ``_lightning``, ``_torchtitan`` or ``_transformers``. ``own_loops`` handles custom loops that
use no trainer. All of them build on ``_core``, and on ``runs``, which keeps a run's files and logs across restarts.
"""
