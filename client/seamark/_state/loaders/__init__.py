"""The position of a rank in its data, and the way back to it."""
