"""Holds ``hooks``, which fork servers import by its path."""
