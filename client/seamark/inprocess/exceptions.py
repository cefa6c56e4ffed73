"""The exceptions of in-process restarts, named as in NVRx's ``inprocess``."""

from seamark._base.exceptions import (
    ABORT_EXIT_CODE,
    AgentConnectionError,
    HealthCheckError,
    InternalError,
    MissingEnvironmentError,
    RankDiscarded,
    RestartAbort,
    RestartError,
    RestartInterrupt,
    StaleMemberError,
    StoreUnreachableError,
    TimeoutError,
)

__all__ = [
    "ABORT_EXIT_CODE",
    "AgentConnectionError",
    "HealthCheckError",
    "InternalError",
    "MissingEnvironmentError",
    "RankDiscarded",
    "RestartAbort",
    "RestartError",
    "RestartInterrupt",
    "StaleMemberError",
    "StoreUnreachableError",
    "TimeoutError",
]
