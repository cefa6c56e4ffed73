"""Entry point for ``python -m seamarkd.cli``, which is equivalent to the ``seamark`` command."""

from seamarkd.cli.main import main

main()
