"""The shards of a job. Nothing here knows nodes, sockets or the job itself.

``service`` answers the ranks from a ``ledger`` for each data set. After a failure, ``classification`` finds its kind,
``retry`` decides, and ``failures`` applies that to the ledger. ``records`` is what the database stores, and ``resume``
says which of it the next run takes over.
"""
