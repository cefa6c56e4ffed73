"""What the tests of replica groups share."""

import pytest


@pytest.fixture(scope="module", autouse=True)
def _own_run_directory(tmp_path_factory):
    """Replica groups without keys leave their secret in the run directory."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_RUNTIME_DIR", str(tmp_path_factory.mktemp("r")))
        yield
