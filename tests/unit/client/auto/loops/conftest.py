from support.trials import script, trial  # noqa: F401 - fixtures
