"""Finds and checks the checkpoints that the trainers of transformers and Lightning write themselves."""
