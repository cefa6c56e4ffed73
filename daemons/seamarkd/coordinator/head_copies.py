"""A running coordinator of 0.2.0 starts this module by name, also after an upgrade has replaced its files."""

import sys

from seamarkd.coordinator.storage.head_copies import main

if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
