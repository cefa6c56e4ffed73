"""Supports ``scripts/cluster-up.sh`` and ``cluster-down.sh`` with a ``hostfile`` parser and per-host commands."""
