"""``seamark-agent``: runs a node's agent as a daemon."""

from __future__ import annotations

import asyncio
import logging
import os
import signal
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
import zmq

from seamark._base.system_calls import why_unsupported
from seamark._protocol.interfaces import own_address
from seamark._protocol.keys import Key
from seamarkd.agent.actions.sockets import NotThisHostError
from seamarkd.agent.health import HealthChecks
from seamarkd.agent.host.log_limits import LogLimits
from seamarkd.agent.host.state_directory import StateDirectory, state_directory_of
from seamarkd.agent.measures import measure
from seamarkd.agent.shell import AgentShell
from seamarkd.common.worker_exits import PREEMPTION_GRACE
from seamarkd.config.default_suite import lasting_name
from seamarkd.config.directories import private
from seamarkd.config.settings import SettingsError
from seamarkd.config.slots import agent_gpus
from seamarkd.errors import StateError
from seamarkd.exit_codes import CONFIGURATION, TERMINATED
from seamarkd.metrics.reading import Finish
from seamarkd.runtime import daemon
from seamarkd.runtime.unexpected import report_unexpected

if TYPE_CHECKING:
    from seamarkd.agent.host.preemption_notice import Notice, NoticeWatch

log = logging.getLogger(__name__)

LINGER = 3_600.0
"""Seconds that fork servers and workers keep running without an agent before they shut down."""
KEY_INTERVAL = 1.0
"""Seconds between two checks whether this node's key has changed."""


class _Served:
    """A running agent daemon, which exits on a preemption notice, a key change or a node name conflict.

    Args:
        shell: the agent.
        notice: where to look for a preemption notice; empty: nowhere.
        read_key: reads this node's key.
        disks: directories whose free space is among the metrics, by the value of their label.
    """

    def __init__(
        self, shell: AgentShell, notice: str, read_key: Callable[[], Key | None], disks: Mapping[str, Path]
    ) -> None:
        self._shell = shell
        shell.name_taken.add_done_callback(self._on_name_taken)
        self._disks = disks
        self._read_key = read_key
        self._key = read_key()
        self._loop = asyncio.get_running_loop()
        self._key_timer = self._loop.call_later(KEY_INTERVAL, self._check_key) if self._key is not None else None
        self._why = "its agent received SIGTERM"
        self._grace, self._at_once = PREEMPTION_GRACE, False
        self._notice_watch = self._watch_for(notice) if notice else None

    def _watch_for(self, notice: str) -> NoticeWatch:
        # It imports an HTTP client, which takes a tenth of the time of an agent's start.
        from seamarkd.agent.host.preemption_notice import watch_this_host

        on_problem = partial(self._shell.core.node.set_problem, "preemption notice")
        return watch_this_host(notice, self._on_notice, on_problem)

    def _on_notice(self, notice: Notice) -> None:
        log.warning("%s: this agent stops its workers and exits; they have %.0f s to save", notice.why, notice.grace)
        self._why, self._grace, self._at_once = notice
        # SIGTERM to the agent means the same as a notice.
        os.kill(os.getpid(), signal.SIGTERM)

    def _on_name_taken(self, why: asyncio.Future[str]) -> None:
        log.error("%s", why.result())
        os.kill(os.getpid(), signal.SIGTERM)

    def _check_key(self) -> None:
        """Ends the agent if the node has a new key: open sockets keep the old one."""
        self._key_timer = self._loop.call_later(KEY_INTERVAL, self._check_key)
        try:
            key = self._read_key()
        except SettingsError:
            return  # The key was removed, or is being replaced. The daemons that refuse the old key say so.
        if key != self._key:
            self._key = key
            log.warning("this node has a new key: this agent must restart; its workers keep running")
            os.kill(os.getpid(), signal.SIGHUP)

    def _stop_checking_key(self) -> None:
        if self._key_timer is not None:
            self._key_timer.cancel()

    def measure(self) -> Finish:
        return measure(self._shell.core.node, self._shell.slots, self._disks)

    async def leave(self) -> int:
        self._stop_checking_key()
        if self._shell.name_taken.done():
            await self._shell.give_way()
            return CONFIGURATION
        await self._shell.leave(self._why, self._grace, at_once=self._at_once)
        return TERMINATED

    async def close(self) -> None:
        self._stop_checking_key()
        if self._notice_watch is not None:
            self._notice_watch.close()
        self._shell.close()


@click.command()
@click.option("--node", help="This node's name (default: the host's name).")
@click.option("--slots", type=click.IntRange(1), help="How many workers this node takes.")
@click.option("--instance", type=click.IntRange(0), default=0, help="A different number for each agent on one host.")
@daemon.options
def command(
    node: str | None,
    slots: int | None,
    instance: int,
    config: Path | None,
    insecure: bool,
    log_level: str | None,
    log_format: str | None,
) -> None:
    """Starts, watches and restarts the training processes of one node.

    \b
    Examples:
      seamark-agent --config /etc/seamark/seamark.toml
      seamark-agent --node gpu-07 --slots 8
    """
    chosen = daemon.settings(config, insecure, log_level, log_format, {"agent.node": node, "agent.slots": slots})

    async def start(context: zmq.Context[Any]) -> daemon.Served:
        if why := why_unsupported():
            raise StateError(why)
        directory = private(chosen.run_directory / f"agent-{instance}")
        name = chosen.node_of(instance)
        suite = lasting_name(chosen.coordinator.address, chosen.run_directory)
        state = StateDirectory(state_directory_of(chosen.state_directory, name, suite), directory)

        def read_key() -> Key | None:
            return chosen.key("node", name)

        shell = AgentShell(
            context,
            node=name,
            slots=chosen.slots,
            gpus=agent_gpus(os.environ),
            run_directory=directory,
            state=state.path,
            lighthouse=chosen.lighthouse.address,
            events=chosen.lighthouse.events,
            coordinator=chosen.coordinator.address,
            host=own_address(chosen.agent.host, chosen.lighthouse.address),
            epoch=state.epoch,
            linger=LINGER,
            key=read_key(),
            keys=chosen.keys_directory,
            logs=LogLimits(
                chosen.log.worker_max_bytes, chosen.log.worker_generations, str(chosen.state_directory / "jobs")
            ),
            health=HealthChecks.of(chosen.agent, chosen.state_directory, directory),
        )
        report_unexpected("the agent", shell.failed)
        try:
            await shell.start()
        except NotThisHostError as error:
            shell.close()
            raise SettingsError([f"agent.host: {error}: set the address by which other hosts reach this one"]) from None
        disks = {"log": chosen.log_directory, "state": chosen.state_directory} if chosen.agent.metrics else {}
        return _Served(shell, chosen.agent.preemption_notice, read_key, disks)

    daemon.run("agent", chosen, start, instance=instance)


def main() -> None:
    """Entry point."""
    daemon.main(command)
