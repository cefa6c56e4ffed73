"""Snapshots inside the Trainer of transformers and TRL, also when it trains with DeepSpeed."""
