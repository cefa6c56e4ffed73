"""Internal helpers that need only the standard library. Every other part of Seamark may import them."""

from seamark._base.legacy_modules import share_loaded_modules

share_loaded_modules()
