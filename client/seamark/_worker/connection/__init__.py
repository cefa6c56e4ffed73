"""A worker's connection to its agent: the socket in ``agent_client``, its ``session``, and ``notices`` for the user."""
