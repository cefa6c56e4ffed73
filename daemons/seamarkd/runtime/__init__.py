"""Runtime infrastructure shared by the daemons.

``daemon`` handles options, signals and exit codes, and ``listener`` and ``channel`` provide the sockets.
``key_authentication`` and ``guest_users`` decide who may connect. With several head nodes, ``lease`` defines the rules
of leader election, ``leadership`` applies them through PostgreSQL, and ``leading_head`` tells peers which head to
follow. ``job_ports`` chooses free ports, and ``echo`` prints a command's lines.
"""
