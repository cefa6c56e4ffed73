"""Asks daemons for their status."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from typing import TypeVar

from seamark.protocol.codec import ProtocolError
from seamark.protocol.keys import Key
from seamark.protocol.messages import CoordinatorStatus, LighthouseStatus, StatusRequest
from seamarkd.config.addresses import connectable, on_loopback
from seamarkd.config.settings import Settings
from seamarkd.remote.client import DaemonClient, how_to_start
from seamarkd.remote.errors import RefusedError, UnreachableError

ASK_TIMEOUT = 2.0
Answer = TypeVar("Answer", CoordinatorStatus, LighthouseStatus)


def ask(settings: Settings) -> tuple[CoordinatorStatus | str, LighthouseStatus | str]:
    """The status of both daemons of the suite; in place of a missing answer, the reason."""
    return ask_both(settings.coordinator.address, settings.lighthouse.address, settings.key_for_questions())


def ask_both(
    coordinator: str, lighthouse: str, key: Key | None
) -> tuple[CoordinatorStatus | str, LighthouseStatus | str]:
    """As ``ask``, for the daemons at these addresses."""
    with ThreadPoolExecutor(2) as pool:
        first = pool.submit(ask_one, coordinator, CoordinatorStatus, key=key)
        second = pool.submit(ask_one, lighthouse, LighthouseStatus, key=key)
        return first.result(), second.result()


def ask_one(address: str, answer: type[Answer], timeout: float = ASK_TIMEOUT, key: Key | None = None) -> Answer | str:
    """The status of the daemon at an address, or the reason why there is none after ``timeout`` seconds."""
    with DaemonClient(connectable(address), key) as daemon:
        try:
            return daemon.ask(StatusRequest, answer, timeout)
        except UnreachableError:
            advice = f": {how_to_start(address)}" if on_loopback(connectable(address)) else ""
            return f"no answer at {address} within {timeout:g} s{daemon.silence_hint or advice}"
        except (RefusedError, ProtocolError) as error:
            return f"{address}: {error}"
