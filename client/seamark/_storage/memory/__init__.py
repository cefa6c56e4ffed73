"""In-memory snapshots: each rank copies its state into host memory that outlives its process.

The engine calls ``memory_storage``, and ``index`` retrieves a state after a failure. ``slots`` (the staging buffers)
and ``description`` define the format. ``packing`` assigns each tensor an offset, ``copying`` fills a buffer, and
``mirror`` replicates it to another host. ``sizing`` fits the buffers into the host's ``budget``, and ``staging``
hands them out or gives them back. ``hand_over`` finds out whether a snapshot survives the hosts that leave.

The policies are pure: ``retention`` decides which steps are kept and restored, ``sharing`` which rank stores a
replicated tensor, and ``../host_plan.py`` how many buffers there are.
"""
