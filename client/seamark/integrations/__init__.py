"""Integrations that let training frameworks resume after a failure.

Import only the module for the framework that you use.
"""
