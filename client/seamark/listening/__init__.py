"""The implementation of ``seamark.FailureListener``."""

from __future__ import annotations

from seamark.listening.tracker import Delivery, EventsLost

__all__ = ["Delivery", "EventsLost"]

EventsLost.__module__ = __name__
