"""``seamark-lighthouse``: the lighthouse as a daemon."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Any

import click
import zmq

from seamark._base.scheduling import go_first
from seamarkd.config.addresses import check_database, heads_of
from seamarkd.exit_codes import SUCCEEDED
from seamarkd.lighthouse.replicas import ReplicaOptions
from seamarkd.lighthouse.shell import LighthouseShell
from seamarkd.metrics.reading import Finish
from seamarkd.runtime import daemon
from seamarkd.runtime.daemon_epoch import next_epoch
from seamarkd.runtime.guest_users import Guests
from seamarkd.runtime.key_authentication import Authenticator
from seamarkd.runtime.leadership import Leadership
from seamarkd.runtime.own_names import own_head
from seamarkd.runtime.unexpected import report_unexpected


class _Served:
    def __init__(
        self, shell: LighthouseShell, authenticator: Authenticator | None, leadership: Leadership | None
    ) -> None:
        self._shell = shell
        self._authenticator = authenticator
        self._leadership = leadership

    def measure(self) -> Finish:
        return self._shell.measure()

    async def leave(self) -> int:
        await self.close()
        if self._leadership is not None:
            self._leadership.release()
        return SUCCEEDED

    async def close(self) -> None:
        self._shell.close()
        if self._authenticator is not None:
            self._authenticator.close()


@click.command()
@click.option("--address", help="Address for requests, tcp://HOST:PORT.")
@click.option("--events", help="Address where events are published, tcp://HOST:PORT.")
@click.option(
    "--join-timeout",
    type=click.FloatRange(min=0.0),
    default=ReplicaOptions().join_timeout,
    show_default=True,
    metavar="SECONDS",
    help="How long a quorum waits for a replica group that is alive but has not joined. Managers can override it.",
)
@daemon.options
def command(
    address: str | None,
    events: str | None,
    join_timeout: float,
    config: Path | None,
    insecure: bool,
    log_level: str | None,
    log_format: str | None,
) -> None:
    """Watch the heartbeats of all nodes, answer quorums and publish failures.

    \b
    Examples:
      seamark-lighthouse --config /etc/seamark/seamark.toml
      seamark-lighthouse --address tcp://127.0.0.1:29710 --log-format json
    """
    flags = {"lighthouse.address": address, "lighthouse.events": events}
    chosen = daemon.settings(config, insecure, log_level, log_format, flags)
    check_database(chosen)
    asked = chosen.lighthouse
    own, own_events = (own_head(endpoint, chosen.agent.host) for endpoint in (asked.address, asked.events))
    epoch_file = chosen.state_directory / "lighthouse.epoch"
    leadership = None
    if chosen.coordinator.database:
        leadership = Leadership(chosen.coordinator.database, "lighthouse", own, heads_of(chosen), epoch_file)

    async def start(context: zmq.Context[Any]) -> daemon.Served:
        # Before the first socket: ZeroMQ's threads inherit the priority.
        go_first()
        epoch = leadership.epoch if leadership is not None else next_epoch(epoch_file)
        authenticator = Authenticator.of(context, chosen)
        shell = LighthouseShell(
            context,
            own,
            own_events,
            epoch,
            ReplicaOptions(join_timeout=join_timeout),
            agent_grace=asked.agent_grace,
            beat_interval=asked.beat_interval,
            authenticator=authenticator,
            guests=Guests.of(chosen),
        )
        report_unexpected("the lighthouse", shell.failed)
        if leadership is not None:
            leadership.hears_nobody = partial(shell.core.nodes.all_silent, but=chosen.own_nodes)
        return _Served(shell, authenticator, leadership)

    daemon.run("lighthouse", chosen, start, leadership)


def main() -> None:
    """Entry point."""
    daemon.main(command)
