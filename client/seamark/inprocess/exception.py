"""Re-exports the in-process restart exceptions under NVRx's module name, ``exception``."""

from seamark._base.exceptions import HealthCheckError as HealthCheckError
from seamark._base.exceptions import InternalError as InternalError
from seamark._base.exceptions import RestartAbort as RestartAbort
from seamark._base.exceptions import RestartError as RestartError
from seamark._base.exceptions import TimeoutError as TimeoutError
