"""Handlers that update the coordinator's state on a message or timer and return effects. They use no sockets.

``lifecycle`` is the job state machine, and the other handlers request every transition from it. Handlers are named
after their input: ``user_requests``, ``worker_reports``, ``rank_reports``, ``lighthouse_events``, ``nodes`` and so
on. Complex decisions are delegated to pure rules: ``failures`` applies ``model.policy``, ``reachability`` applies
``model.links``, and after a restore ``inventory`` applies ``adoption``.
"""
