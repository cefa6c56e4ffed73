"""A running process of release 0.2.0 imports this path after an upgrade."""

from seamark._base.environment import LIGHTHOUSE_ADDRESS, LIGHTHOUSE_EVENTS, SECURITY_KEYS

__all__ = ["LIGHTHOUSE_ADDRESS", "LIGHTHOUSE_EVENTS", "SECURITY_KEYS"]
