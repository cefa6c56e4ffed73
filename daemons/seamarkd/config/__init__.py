"""The settings of daemons and commands.

``settings`` defines them, ``loading`` reads them from flags, variables and files, and ``validation`` checks them. The
other modules find defaults (``directories``, ``slots``, ``default_suite``) or read one kind of value.
"""
