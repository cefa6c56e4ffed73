from support.travelling_hosts import machine, sent, told  # noqa: F401 - fixtures
