"""Snapshots of a DeepSpeed engine, for the Trainer of transformers and for custom loops."""
