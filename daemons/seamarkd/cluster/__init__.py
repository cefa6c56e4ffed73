"""What ``scripts/cluster-up.sh`` and ``cluster-down.sh`` need: the ``hostfile``, and the commands for each host."""
