"""The package of Lightning that the tests use. Its old releases are tested without the package ``lightning``."""

from importlib.util import find_spec

LIGHTNING = "lightning.pytorch" if find_spec("lightning") else "pytorch_lightning"
