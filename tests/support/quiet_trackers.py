"""The variables that keep the real clients of trackers from reaching their makers, or a cloud's metadata service."""

from support.mlflow_server import QUIET_MLFLOW
from support.wandb_server import QUIET_WANDB

NOWHERE = "http://127.0.0.1:1"
QUIET_TRACKERS = {
    **QUIET_WANDB,
    **QUIET_MLFLOW,
    "SWANLAB_MODE": "offline",
    "SWANLAB_API_HOST": NOWHERE,
    "COMET_START_ONLINE": "0",
    "COMET_URL_OVERRIDE": f"{NOWHERE}/clientlib/",
    "COMET_ERROR_TRACKING_ENABLE": "0",
    "COMET_DISABLE_AUTO_LOGGING": "1",
    # The details include what a cloud's metadata service says about the host.
    "COMET_AUTO_LOG_ENV_DETAILS": "0",
}
