"""The implementation of ``seamark.FailureListener``."""
