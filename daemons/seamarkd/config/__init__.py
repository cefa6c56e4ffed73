"""The configuration of the daemons and commands.

``settings`` defines the settings, ``loading`` reads them from flags, environment variables and files, and
``validation`` checks their addresses and paths. ``running`` compares them with those of the running daemons. The other
modules compute defaults (``directories``, ``slots``) or parse one type of value.
"""
