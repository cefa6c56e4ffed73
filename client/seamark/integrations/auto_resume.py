"""The function that a fork server of any release calls to install ``--auto-resume``. Its path must not change."""

import seamark.integrations.own_loops.hooks  # noqa: F401 - fork servers then look for it in sys.modules
from seamark._auto.install.process import install as install
