"""Integrations that let training frameworks resume after a failure.

Import only the module for the framework that you use.

``auto_resume`` and ``own_loops`` are not public. Fork servers enter ``seamark._auto`` through them.
"""
