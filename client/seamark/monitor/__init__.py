"""The implementation of ``seamark.autorestart``: a monitor that forks a training process and restarts it.

These modules run before torch is imported, so they use only the standard library and load quickly.
"""
