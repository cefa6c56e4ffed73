"""Forms a cluster for one job from the ``seamark run`` commands that a scheduler has started, one on each host.

The master's command runs the daemons and submits the job, as with ``--standalone``. Each other command waits for it,
starts an agent, and follows the job. If a new master appears, the command brings it the snapshots that its host has in
memory (``former_job.py``). If the new job can't use them, the command saves them first, and the job resumes from there.

A preempted master stops the job first, and its last status says whether the other commands wait for its successor.
However the master has ended, they bring the run's history to the new one.
"""

from __future__ import annotations

import contextlib
import errno
import itertools
import logging
import os
import secrets
import signal
import socket
import sys
import time
import zlib
from collections.abc import Callable
from pathlib import Path

from msgspec.structs import replace

from seamark._protocol import interfaces
from seamark._protocol.messages import CoordinatorStatus, JobSpec, RunHistory, StatusRequest
from seamarkd.agent.host.log_spool import LogSpools, spooling
from seamarkd.cli.run.former_job import FormerJob
from seamarkd.cli.run.history_copy import HistoryCopy
from seamarkd.cli.run.joined_follower import JoinedFollower, LeftJob, Master, NameTaken, NewMaster, NotContinued
from seamarkd.cli.run.rank_output import RankOutput
from seamarkd.common.jobs import ENDED
from seamarkd.config.directories import job_directory
from seamarkd.config.rendezvous import Rendezvous, node_name
from seamarkd.config.settings import AgentSettings, SettingsError
from seamarkd.config.shared_secret import JobKeys
from seamarkd.exit_codes import TERMINATED
from seamarkd.remote.client import ANSWER_TIMEOUT, DaemonClient
from seamarkd.remote.errors import CommandError, UnreachableError
from seamarkd.remote.key_handshake import key_refusal
from seamarkd.remote.zmtp_greeting import security_mechanism
from seamarkd.runtime import key_authentication
from seamarkd.runtime.echo import echo
from seamarkd.standalone import JobHost

SHORTEST_PAUSE, LONGEST_PAUSE, QUIET_FOR = 0.1, 1.0, 3.0
"""The min and max seconds between attempts to reach the master, and the seconds before a waiting message is printed."""


class JobCluster:
    """Performs this host's rendezvous for a multi-host job, in which it either becomes the master or joins it."""

    def __init__(self, rendezvous: Rendezvous, secret: str) -> None:
        self._rendezvous = rendezvous
        self._keys = JobKeys(secret, rendezvous.identity)
        self._coordinator = rendezvous.addresses()[2]
        self._claims: list[socket.socket] = []
        self._is_terminated = False
        self._history: RunHistory | None = None
        self._former: FormerJob | None = None
        self._node = self._claim_name()

    def meet(self) -> JobHost | Master:
        """Returns a `JobHost` if this host is the master. Otherwise waits for the master and returns a `Master`.

        Raises:
            CommandError: the master has not appeared in time, or this command received SIGTERM.
            SettingsError: the master uses a different secret.
        """
        self._note_sigterm()
        began, said, limit = time.monotonic(), "", self._rendezvous.join_timeout
        while not self._is_master():
            found = self._ask_master()
            if self._is_terminated:
                raise CommandError("SIGTERM arrived while this host was waiting for the master", TERMINATED)
            if isinstance(found, Master):
                return found
            if (waited := time.monotonic() - began) > limit:
                raise UnreachableError(
                    f"gave up waiting for the master after {limit:g} s: {found}. Check that its command runs with the "
                    "same port and --rdzv-id, or allow more time with --rdzv-conf join_timeout=SECONDS"
                )
            if waited > QUIET_FOR and found != said:
                echo(f"seamark: waiting up to {limit:g} s for the master: {(said := found)}", err=True)
            time.sleep(min(LONGEST_PAUSE, SHORTEST_PAUSE + waited / 100))
        return self._as_master()

    def join(
        self,
        master: Master,
        spec: JobSpec,
        settings: AgentSettings,
        log_dir: Path | None,
        output: Callable[[JobSpec, LogSpools | None], RankOutput | None],
        grace: float | None,
        *,
        verbose: bool,
    ) -> int:
        """Runs this host's ranks under the master and its successors, and returns the command's exit code."""
        try:
            while not self._is_terminated:
                # Each command prints the logs in its directory, and the hosts may share their file system.
                logs = log_dir or job_directory(master.job) / "logs"
                own = replace(spec, name=master.job, log_dir=str(logs.resolve() / self._node))
                try:
                    return self._follow(master, own, settings, output, grace, verbose=verbose)
                except LeftJob as left:
                    return left.exit_code
                except NameTaken as refusal:
                    if self._rendezvous.node_rank is not None:
                        raise self._rank_taken() from refusal
                    # Cloned machines have the same host name.
                    self._node = f"{socket.gethostname()}-{secrets.token_hex(2)}"
                except NotContinued as refusal:
                    self._save_former(f"the new master's job can't go on from memory, because {refusal}")
                    master = self._meet_again()
                except NewMaster:
                    master = self._meet_again()
                    if self._former and not self._former.check():
                        self._save_former("the new master's job resumes from storage")
                        master = self._meet_again()
        except UnreachableError:
            self._save_former("no master answers")
            raise
        finally:
            if self._former:
                self._former.close()
        return TERMINATED

    def _follow(
        self,
        master: Master,
        spec: JobSpec,
        settings: AgentSettings,
        output: Callable[[JobSpec, LogSpools | None], RankOutput | None],
        grace: float | None,
        *,
        verbose: bool,
    ) -> int:
        """Runs this host's ranks under one master. Raises what ``JoinedFollower.take_part`` raises."""
        host = JobHost(self._rendezvous, self._keys, self._node, self._own_address(), master.incarnation)
        key = self._keys.member(master.incarnation)
        with (
            contextlib.ExitStack() as outputs,
            DaemonClient(self._coordinator, key) as coordinator,
            DaemonClient(self._coordinator, key) as for_history,
        ):
            spools = outputs.enter_context(spooling())
            printed = output(spec, spools)
            follower = JoinedFollower(coordinator, master.job, printed, grace=grace, verbose=verbose, is_launcher=True)
            follower.history = self._history
            follower.former = self._former
            copy = HistoryCopy(for_history)
            home = job_directory(master.job)
            try:
                return follower.take_part(spec, home, settings, host, self._find_master, spools, copy)
            except (NameTaken, NewMaster, NotContinued):
                # A follower that has ended ignores SIGTERM, but this command goes on.
                self._note_sigterm()
                self._is_terminated |= follower.is_leaving
                self._history = copy.history() or self._history
                raise
            finally:
                if follower.former and follower.former is not self._former:
                    self._former = follower.former
                    self._former.outputs.push(outputs.pop_all())

    def _meet_again(self) -> Master:
        self._rendezvous = replace(self._rendezvous, is_master=False)
        found = self.meet()
        assert isinstance(found, Master)
        return found

    def _save_former(self, why: str) -> None:
        """Waits for the emergency checkpoint of the last master's job, and gives its memory up."""
        if self._former is None:
            return
        self._note_sigterm()
        quiet_until = time.monotonic() + QUIET_FOR
        if not self._former.wait_for_save(lambda: time.monotonic() > quiet_until):
            echo(f"seamark: {why}. This host first saves its snapshots", err=True)
            self._former.wait_for_save(lambda: self._is_terminated)
        self._former.close()
        self._former = None

    def _note_sigterm(self) -> None:
        # The first process of a container ignores SIGTERM unless it has a handler.
        signal.signal(signal.SIGTERM, lambda *_: setattr(self, "_is_terminated", True))

    def _ask_master(self) -> Master | str:
        """Returns the master if it has a job that this host can join, and otherwise the reason why not."""
        name = self._rendezvous.master
        if not interfaces.look_up(name):
            return f"the name {name} does not resolve"
        if not security_mechanism(self._coordinator):
            return f"nothing answers at {self._coordinator}"
        with DaemonClient(self._coordinator, self._keys.visitor) as coordinator:
            coordinator.send(StatusRequest)
            status = coordinator.receive(ANSWER_TIMEOUT)
        if isinstance(status, CoordinatorStatus):
            # Kubernetes may start a replacement while the ranks of the pod before it are still saving.
            is_taken = any(node.node == self._node and node.draining for node in status.nodes)
            if is_taken and not any(job.state == "PENDING" for job in status.jobs):
                return f"the previous {self._node} is still leaving the job"
            jobs = [job.job for job in status.jobs if job.state not in (*ENDED, "STOPPING")]
            return Master(status.incarnation, jobs[0]) if jobs else f"{name} has no running job"
        if key_refusal(self._coordinator, self._keys.visitor):
            cure = "give every host the same SEAMARK_SECRET, and each job its own --master-port or --rdzv-id"
            raise SettingsError([f"the master {name} refuses this host: it has another secret, or another job: {cure}"])
        return f"{self._coordinator} does not answer"

    def _find_master(self) -> Master | str:
        """Like `_ask_master`, but a refusal is no error: another job may have got the address of the last master."""
        try:
            return self._ask_master()
        except SettingsError:
            return f"{self._coordinator} has another secret, or another job"

    def _is_master(self) -> bool:
        if self._rendezvous.is_master is not None:
            return self._rendezvous.is_master
        return _is_this_host(self._rendezvous.master) and self._claim("the master")

    def _as_master(self) -> JobHost:
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(TERMINATED))
        # The agents of a previous master fail to authenticate until they notice the new one. Don't warn about that.
        key_authentication.log.setLevel(logging.ERROR)
        master, address = self._rendezvous.master, self._own_address()
        # The name of a pod resolves only after its start, and at first perhaps to the pod before it.
        listens_at = master if _is_this_host(master) else "::" if ":" in address else "0.0.0.0"
        if self._rendezvous.local_addr and any(map(interfaces.is_loopback, interfaces.look_up(master))):
            listens_at = address
        return JobHost(self._rendezvous, self._keys, self._node, address, secrets.token_hex(8), listens_at)

    def _own_address(self) -> str:
        if self._rendezvous.local_addr:
            return interfaces.address_of(self._rendezvous.local_addr)
        master = interfaces.address_of(self._rendezvous.master)
        if _is_this_host(master):
            return master
        towards = interfaces.source_towards(master) if interfaces.is_literal(master) else None
        own = towards or interfaces.address_of(socket.gethostname())
        return own if interfaces.is_literal(own) else interfaces.own_network_address(interfaces.interfaces_up()) or own

    def _claim_name(self) -> str:
        if (rank := self._rendezvous.node_rank) is None:
            name = socket.gethostname()
            return next(filter(self._claim, itertools.chain([name], (f"{name}-{n}" for n in itertools.count(2)))))
        if not self._claim(node_name(rank)):
            raise self._rank_taken()
        return node_name(rank)

    def _rank_taken(self) -> SettingsError:
        cure = "give each host its own number, and each job its own --master-port or --rdzv-id"
        return SettingsError([f"--node-rank {self._rendezvous.node_rank} is in use by another command: {cure}"])

    def _claim(self, name: str) -> bool:
        """Reserves a name among this job's commands on this host. The kernel frees it when the process ends."""
        claim = socket.socket(socket.AF_UNIX)
        try:
            claim.bind(f"\0seamark {zlib.crc32(os.fsencode(self._coordinator + self._rendezvous.identity))} {name}")
        except OSError as error:
            claim.close()
            if error.errno != errno.EADDRINUSE:
                raise
            return False
        self._claims.append(claim)
        return True


def _is_this_host(name: str) -> bool:
    own = {address for addresses in interfaces.interface_addresses().values() for address in addresses}
    return any(address in own or interfaces.is_loopback(address) for address in interfaces.look_up(name))
