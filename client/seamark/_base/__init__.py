"""Internal helpers that need only the standard library. Every other part of Seamark may import them."""
