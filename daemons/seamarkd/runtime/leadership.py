"""Leader election. A thread acquires and renews this daemon's lease in the cluster's PostgreSQL database.

``lease.py`` has the rules. The process ends when its lease has ended, and supervisord starts it again as a standby.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import os
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import NoReturn

from msgspec.structs import replace

from seamark._base.scheduling import go_first
from seamark._protocol.messages import HeadStatus
from seamarkd.errors import StateError
from seamarkd.exit_codes import FAILED
from seamarkd.runtime.daemon_epoch import HIGHEST, EpochError, highest_known, write_epoch
from seamarkd.runtime.lease import ALIVE, ISOLATED, LENGTH, LOOK, RENEWAL, Lease, Renewals, may_take
from seamarkd.runtime.postgres import Connection, connect, psycopg_or_advice, reason

log = logging.getLogger(__name__)

TABLES = """
CREATE TABLE IF NOT EXISTS leaders (
    role text PRIMARY KEY, holder text NOT NULL, epoch bigint NOT NULL, expires timestamptz NOT NULL,
    UNIQUE (role, epoch)
);
CREATE TABLE IF NOT EXISTS heads (
    role text NOT NULL, holder text NOT NULL, seen timestamptz NOT NULL, PRIMARY KEY (role, holder)
)"""
"""SQL that creates the leader election tables.

The UNIQUE constraint makes a takeover, but not a renewal, wait for transactions that hold the row FOR KEY SHARE.
"""
PREPARE = f"SELECT pg_advisory_xact_lock(7305780192);{TABLES}"
"""SQL that creates the tables under an advisory lock, since concurrent creation by two heads would fail.

It is sent as one string, so that a frozen head never leaves a transaction open that holds the lock.
"""
LAST_RENEWAL = "to_json(leaders.expires AT TIME ZONE 'UTC') #>> '{}'"
"""SQL expression whose value changes with each lease renewal, regardless of DateStyle or time zone.

The timestamp itself is only informational, for operators and ``seamark status``.
"""
LAST = f"SELECT holder, epoch, {LAST_RENEWAL}, expires = '-infinity' FROM leaders WHERE role = %s"
ACQUIRE = f"""
INSERT INTO leaders VALUES (%(role)s, %(holder)s, %(above)s + 1, clock_timestamp() + interval '{LENGTH} s')
ON CONFLICT (role) DO UPDATE SET
    holder = excluded.holder, epoch = greatest(leaders.epoch, %(above)s) + 1,
    expires = clock_timestamp() + interval '{LENGTH} s'
WHERE leaders.epoch = %(epoch)s AND {LAST_RENEWAL} = %(expires)s
RETURNING epoch"""
"""SQL that takes the lease. It returns no row if the lease was renewed or taken since it was read."""
RENEW = f"""
UPDATE leaders SET expires = clock_timestamp() + interval '{LENGTH} s' WHERE role = %s AND epoch = %s RETURNING epoch"""
RELEASE = "UPDATE leaders SET expires = '-infinity' WHERE role = %s AND epoch = %s"
SIGN = """
INSERT INTO heads VALUES (%s, %s, clock_timestamp())
ON CONFLICT (role, holder) DO UPDATE SET seen = clock_timestamp()"""
LEAVE = f"UPDATE heads SET seen = seen - interval '{ALIVE} s' WHERE role = %s AND holder = %s"
"""SQL that expires the heartbeat of a head that exited cleanly or lost its lease.

The head does not count as a standby until its next heartbeat.
"""
HEADS = """
SELECT role, holder, extract(epoch FROM clock_timestamp() - seen)::float8,
    EXISTS (SELECT FROM leaders WHERE leaders.role = heads.role AND leaders.holder = heads.holder
        AND expires > clock_timestamp())
FROM heads WHERE seen <= clock_timestamp()"""
"""SQL that lists each head's heartbeat age and whether it is the leader.

Heartbeats dated in the future predate a change of the database's clock and are skipped; a live head soon sends a new
one.
"""
SIGN_INTERVAL = 0.5
RETRY = 0.1
"""Seconds until the next attempt to reach the database."""
WATCH = 0.25
SILENCE = 10.0
"""Seconds without any database response or error after which a standby or a single-head coordinator restarts.

A frozen server accepts connections, but neither answers nor refuses.
"""
UNANSWERED = "the database accepts connections, but does not answer"
RELEASE_TIMEOUT = 3.0


def _clock() -> float:
    return time.clock_gettime(time.CLOCK_BOOTTIME)


class Leadership:
    """Runs leader election for one daemon in a cluster whose coordinator uses PostgreSQL.

    Args:
        url: the database.
        role: ``lighthouse`` or ``coordinator``; each has a lease of its own.
        holder: this head's address. A daemon that was restarted gets the unexpired lease of its address at once.
        heads: the addresses of all heads by role. A single head does not exit when its lease expires.
        epoch_file: the file that stores the epoch of the last start on this host.

    Raises:
        SettingsError: psycopg is missing.
    """

    def __init__(self, url: str, role: str, holder: str, heads: Mapping[str, Sequence[str]], epoch_file: Path) -> None:
        psycopg_or_advice()
        self.epoch = 0
        """This leader's epoch, which exceeds that of every earlier leader. 0 for a standby."""
        self.hears_nobody: Callable[[float], bool] = lambda now: False
        """Whether all nodes on other hosts that this daemon has heard are silent now."""
        self._url = url
        self._role = role
        self._holder = holder
        self._epoch_file = epoch_file
        self._configured = {role: addresses for role, addresses in heads.items() if len(addresses) > 1}
        self._alone = role not in self._configured
        self._since = _clock()
        self._lease = Lease()
        self._renewals = Renewals()
        self._attempted_at = self._since
        self._starting = epoch_file.with_name(f"{epoch_file.name}.starting")
        """A marker file that exists from winning the lease until the daemon is serving.

        It keeps a head that fails to start from reclaiming the lease, so that another head gets it.
        """
        self._signed_at = -SIGN_INTERVAL
        self._heads: tuple[float, list[HeadStatus]] = (self._since, [])
        """The time at which the heads' heartbeats were last read, and the statuses read then."""
        self._complaint = ""
        self._leader = ""
        self._closing = threading.Event()
        self._on_change: Callable[[], object] = lambda: None
        self._failure: StateError | None = None
        self._thread = threading.Thread(target=self._serve, name="seamark-lease", daemon=True)

    async def win(self, ended: asyncio.Future[int]) -> None:
        """Waits until this daemon becomes the leader or ``ended`` is done.

        Raises:
            StateError: the epoch can't be stored.
        """
        loop = asyncio.get_running_loop()
        change = asyncio.Event()
        ended.add_done_callback(lambda _: change.set())
        self._on_change = lambda: loop.call_soon_threadsafe(change.set)
        self._thread.start()
        while not change.is_set():
            if _clock() > self._attempted_at + SILENCE:
                self._end(UNANSWERED)
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(change.wait(), 1.0)
        if self._failure is not None:
            raise self._failure
        if self.epoch:
            self._watch(loop)

    def serves(self) -> None:
        """Records that the leader has started successfully, by removing the startup marker file."""
        with contextlib.suppress(OSError):  # a head can lead with a read-only disk
            self._starting.unlink()

    def check(self) -> None:
        """Exits the process if its lease has expired and another head may have become the leader."""
        if not self._alone and not self._lease.holds(_clock()):
            self._end("the lease has ended, because the database did not renew it in time")

    @property
    def heads(self) -> list[HeadStatus]:
        """The daemons on all heads, as the database knows them; empty if there is only one head."""
        read_at, heads = self._heads
        ages = ((head, head.seen + _clock() - read_at) for head in heads)
        return [replace(head, seen=seen, waits=head.waits and seen < ALIVE) for head, seen in ages]

    @property
    def has_standby(self) -> bool:
        """Whether another head would take over at once."""
        return self._has_standby()

    def _has_standby(self, since: float = -math.inf) -> bool:
        """Returns whether another head is ready to take over immediately and has sent a heartbeat after ``since``."""
        # Ages count as of the last read: a leader reads the standbys' heartbeats every second, as often as they come.
        read_at, heads = self._heads
        others = (head for head in heads if head.role == self._role and head.address != self._holder)
        return any(head.waits and head.seen < min(ALIVE, read_at - since) for head in others)

    def release(self) -> None:
        """Gives up the lease, so that another head takes over at once. Nothing may be sent any more."""
        self._closing.set()
        if self._thread.is_alive():
            self._thread.join(RELEASE_TIMEOUT)

    def _watch(
        self,
        loop: asyncio.AbstractEventLoop,
        heard_at: float = math.inf,
        silent_for: float = 0.0,
        attempt: float = 0.0,
    ) -> None:
        """Periodically checks whether this leader must exit.

        It exits if its lease has expired, because even an idle leader must free its ports. It hands over to a standby
        if all nodes are silent. A coordinator also exits if the database stops responding: it can't commit anything,
        and after a restart it tries all configured servers.
        """
        if self._closing.is_set():
            return
        self.check()
        # A host that slept has not waited for the database.
        silent_for = silent_for + WATCH if self._attempted_at == attempt else 0.0
        if silent_for > SILENCE and self._role == "coordinator":
            self._end(UNANSWERED)
        heard_at = heard_at if self.hears_nobody(time.monotonic()) else _clock()
        # A standby with an older heartbeat may have been lost with the nodes, because one host may have all of them.
        if _clock() > heard_at + ISOLATED and self._has_standby(since=heard_at):
            self.release()
            self._end("all nodes are silent at once, and another head may reach them")
        loop.call_later(WATCH, self._watch, loop, heard_at, silent_for, self._attempted_at)

    # --- on the thread -------------------------------------------------------------------------------------

    def _serve(self) -> None:
        # A busy host must not cost the lease.
        go_first()
        try:
            self._use_database()
        except StateError as error:
            self._failure = error
            self._on_change()
        except Exception as error:
            log.exception("the leader election thread has failed")
            self._end(str(error))

    def _use_database(self) -> None:
        import psycopg

        while not self._closing.is_set():
            try:
                with connect(self._url, f"seamark {self._role}") as connection:
                    connection.execute(PREPARE)
                    self._keep(connection)
            except psycopg.Error as error:
                self._attempted_at = _clock()
                self._complain(reason(error, self._url))
                self._closing.wait(RETRY)

    def _keep(self, connection: Connection) -> None:
        """Waits as a standby until the lease is acquired, then keeps renewing it."""
        while not self._closing.is_set():
            began = self._attempted_at = _clock()
            if self.epoch:
                self._renew(connection, began)
                pause = RENEWAL
            else:
                pause = self._stand_by(connection, began)
            if self._complaint:
                self._complaint = ""
                log.warning("the database answers again")
            if began >= self._signed_at + SIGN_INTERVAL:
                self._signed_at = began
                connection.execute(SIGN, (self._role, self._holder))
                self._heads = _clock(), self._read_heads(connection)
            self._closing.wait(max(0.0, began + pause - _clock()))
        if self.epoch:
            connection.execute(RELEASE, (self._role, self.epoch))
        connection.execute(LEAVE, (self._role, self._holder))

    def _read_heads(self, connection: Connection) -> list[HeadStatus]:
        known = {
            (role, head): HeadStatus(role, head, seen, leads, waits=not leads)
            for role, head, seen, leads in connection.execute(HEADS)
        }
        return [
            known.get((role, head)) or HeadStatus(role, head, _clock() - self._since)
            for role, heads in self._configured.items()
            for head in heads
        ]

    def _renew(self, connection: Connection, began: float) -> None:
        if connection.execute(RENEW, (self._role, self.epoch)).fetchone() is None:
            self._end("another head leads")
        self._lease.granted(began)

    def _stand_by(self, connection: Connection, began: float) -> float:
        """Tries to acquire the lease if it is available. Returns the seconds to wait before the next query."""
        row = connection.execute(LAST, (self._role,)).fetchone()
        holder, epoch, renewal, given_up = row or ("", 0, "-infinity", True)
        left = 0.0 if given_up else self._renewals.left(_clock(), (epoch, renewal))
        own = holder == self._holder and not self._starting.exists()
        if row is not None and not may_take(left, own=own, waited=math.inf if self._alone else began - self._since):
            if holder != self._leader and not given_up:
                self._leader = holder
                log.info("standby: %s leads", holder)
            return min(left, LOOK) if left > 0 else LOOK
        given = {"role": self._role, "holder": self._holder, "epoch": epoch, "expires": renewal}
        taken = connection.execute(ACQUIRE, {**given, "above": highest_known(self._epoch_file)}).fetchone()
        if taken is None:
            return 0.0
        (epoch,) = taken
        if epoch >= HIGHEST:
            raise StateError(f"the table leaders of the database has the epoch {epoch}, but the highest is {HIGHEST}")
        self._lease.granted(began)
        try:
            self._starting.touch()
            write_epoch(self._epoch_file, epoch)
        except (OSError, EpochError) as error:
            log.error(
                "can't write the epoch file, so the epoch is only in the database: %s", error
            )  # a head can lead with a full disk
        self.epoch = epoch
        self._signed_at = -SIGN_INTERVAL  # what the standby knew of the heads has changed
        log.info("this head is now the leader", extra={"epoch": epoch, "address": self._holder})
        self._on_change()
        if holder != self._holder:
            connection.execute(LEAVE, (self._role, holder))
        return RENEWAL

    def _complain(self, why: str) -> None:
        if why != self._complaint:
            self._complaint = why
            log.error("the database can't be used, trying again: %s", why)

    def _end(self, why: str) -> NoReturn:
        log.error("this %s ends and starts again as a standby: %s", self._role, why)
        # The process ends at once, because any cleanup could still send a message.
        os._exit(FAILED)
