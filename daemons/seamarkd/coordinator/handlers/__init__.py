"""Handlers change the coordinator's state after a message or a timer, and return effects. They have no sockets.

``lifecycle`` has the states of a job, and the other handlers ask it for each change. They are named after what they
handle: ``user_requests``, ``worker_reports``, ``lighthouse_events``, ``nodes``, ``shard_requests`` and so on. Where a
decision is hard, a pure rule makes it: ``failures`` carries out ``model.policy``, ``reachability`` carries out
``model.links``, and after a restore ``inventory`` carries out ``adoption``.
"""
