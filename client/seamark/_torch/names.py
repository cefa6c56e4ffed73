"""The private names of torch that code needs which does not import torch."""

STATE_METADATA = "_metadata"
"""The attribute of a module's ``state_dict`` with version numbers, which ``load_state_dict`` reads."""
