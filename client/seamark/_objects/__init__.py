"""Access to object storage, directly or through a mounted bucket. This package does not import torch.

Objects are written once under a new name. They are never renamed, appended to, locked, or read while they are open.

store       the interface, which ``bucket`` and ``mount`` implement
transfers   the process that talks to a bucket, with the ``credentials`` and the settings of the ``services``
billing     finds out whether a bucket keeps deleted objects
outages     the rule for which errors may pass, and their messages
locations   finds out whether a path or URL is object storage
chunks      a large file as several objects and a manifest
saves       the rules: which saves are complete, and which may be deleted
archive     the checkpoints of one run, and the job that owns them
"""
