"""``seamark verify``: tests whether a script really survives a fault.

``command`` plans the ``runs`` without and with kills, each in a ``scratch`` copy of the user's directories, and
``report`` judges them. What runs inside the ranks is in ``seamark.verifying``.
"""
