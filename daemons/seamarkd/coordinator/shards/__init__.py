"""Tracks the data shards of a job, independently of nodes, sockets and the job itself.

``service`` answers the ranks' requests from one ``ledger`` per dataset. After a failure, ``classification`` determines
its kind, ``retry`` and ``narrowing`` decide how to respond, and ``failures`` applies the decision to the ledger.
``records`` defines what the database stores, and ``resume`` decides which records the next run inherits.
"""
