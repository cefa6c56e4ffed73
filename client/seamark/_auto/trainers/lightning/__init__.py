"""Snapshots inside Lightning's Trainer. ``snapshots`` attaches them, and ``loop`` has the uses of private APIs."""
