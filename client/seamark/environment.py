"""Aliases for environment variable names that running 0.2.0 processes import from here after an upgrade."""

from seamark._base.environment import LIGHTHOUSE_ADDRESS, LIGHTHOUSE_EVENTS, SECURITY_KEYS

__all__ = ["LIGHTHOUSE_ADDRESS", "LIGHTHOUSE_EVENTS", "SECURITY_KEYS"]
