"""The protocol between workers, agents, the lighthouse and the coordinator.

``messages`` lists every message, ``codec`` turns messages into frames and back, and ``sockets`` makes all ZeroMQ
sockets. The first two don't import ZeroMQ. ``topics`` names what subscribers of events listen to. ``own_cluster``
finds a cluster, with the settings from ``setting_sources``.
"""
