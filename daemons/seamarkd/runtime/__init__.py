"""What runs a daemon.

``daemon`` has the options, signals and exit codes, ``listener`` and ``channel`` the sockets. ``key_authentication`` and
``guest_users`` decide who may connect. With several heads, ``lease`` has the rules of leadership, ``leadership`` keeps
them in PostgreSQL, and ``leading_head`` tells peers which head to listen to. ``job_ports`` chooses free ports.
"""
