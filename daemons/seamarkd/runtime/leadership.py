"""Leads, or waits as a standby: a thread keeps this daemon's lease in the PostgreSQL database of the suite.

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
from seamark.protocol.messages import HeadStatus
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
"""With UNIQUE, a new leader waits for transactions that hold the row FOR KEY SHARE, and a renewal does not."""
PREPARE = f"SELECT pg_advisory_xact_lock(7305780192);{TABLES}"
"""Two heads that create the tables at the same time would fail. This is one text, so that a head that freezes never
leaves a transaction with the lock open."""
LAST_RENEWAL = "to_json(leaders.expires AT TIME ZONE 'UTC') #>> '{}'"
"""A text that changes with each renewal, and not with a session's DateStyle or time zone. The time itself is only for
people and for ``seamark status``."""
LAST = f"SELECT holder, epoch, {LAST_RENEWAL}, expires = '-infinity' FROM leaders WHERE role = %s"
ACQUIRE = f"""
INSERT INTO leaders VALUES (%(role)s, %(holder)s, %(above)s + 1, clock_timestamp() + interval '{LENGTH} s')
ON CONFLICT (role) DO UPDATE SET
    holder = excluded.holder, epoch = greatest(leaders.epoch, %(above)s) + 1,
    expires = clock_timestamp() + interval '{LENGTH} s'
WHERE leaders.epoch = %(epoch)s AND {LAST_RENEWAL} = %(expires)s
RETURNING epoch"""
"""Fails if the lease was renewed or taken since it was read."""
RENEW = f"""
UPDATE leaders SET expires = clock_timestamp() + interval '{LENGTH} s' WHERE role = %s AND epoch = %s RETURNING epoch"""
RELEASE = "UPDATE leaders SET expires = '-infinity' WHERE role = %s AND epoch = %s"
SIGN = """
INSERT INTO heads VALUES (%s, %s, clock_timestamp())
ON CONFLICT (role, holder) DO UPDATE SET seen = clock_timestamp()"""
LEAVE = f"UPDATE heads SET seen = seen - interval '{ALIVE} s' WHERE role = %s AND holder = %s"
"""A head that has ended in order, or has lost its lease, is no standby before it gives its next sign."""
HEADS = """
SELECT role, holder, extract(epoch FROM clock_timestamp() - seen)::float8,
    EXISTS (SELECT FROM leaders WHERE leaders.role = heads.role AND leaders.holder = heads.holder
        AND expires > clock_timestamp())
FROM heads WHERE seen <= clock_timestamp()"""
"""A sign from the future is older than the last change of the database's clock. A head that lives gives a new one."""
SIGN_INTERVAL = 0.5
RETRY = 0.1
"""Seconds until the next attempt to reach the database."""
WATCH = 0.25
SILENCE = 10.0
"""Seconds without a result of any attempt to ask the database after which a standby starts again, and a coordinator
that is the only head. A frozen server accepts connections, and neither answers nor refuses."""
UNANSWERED = "the database accepts connections, but does not answer"
RELEASE_TIMEOUT = 3.0


def _clock() -> float:
    return time.clock_gettime(time.CLOCK_BOOTTIME)


class Leadership:
    """The role of this daemon in a suite whose coordinator uses PostgreSQL.

    Args:
        url: the database.
        role: ``lighthouse`` or ``coordinator``; each has a lease of its own.
        holder: this head's address. A daemon that was restarted gets the unexpired lease of its address at once.
        heads: the addresses of all heads by role. If there is only one, a lost database ends nothing.
        epoch_file: has the epoch of the last start on this host.

    Raises:
        SettingsError: psycopg is missing.
    """

    def __init__(self, url: str, role: str, holder: str, heads: Mapping[str, Sequence[str]], epoch_file: Path) -> None:
        psycopg_or_advice()
        self.epoch = 0
        """Higher than that of every earlier leader; 0 for a standby."""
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
        """A file that exists from the moment at which this head leads until it serves. If it can't start, another head
        must get the role."""
        self._signed_at = -SIGN_INTERVAL
        self._heads: tuple[float, list[HeadStatus]] = (self._since, [])
        """When the signs of all heads were last read, and what they were."""
        self._complaint = ""
        self._leader = ""
        self._closing = threading.Event()
        self._on_change: Callable[[], object] = lambda: None
        self._failure: StateError | None = None
        self._thread = threading.Thread(target=self._serve, name="seamark-lease", daemon=True)

    async def win(self, ended: asyncio.Future[int]) -> None:
        """Returns when this daemon leads, or when ``ended`` is done.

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
        """This head leads, and has started."""
        with contextlib.suppress(OSError):  # a head can lead with a read-only disk
            self._starting.unlink()

    def check(self) -> None:
        """Ends this process if another head may lead."""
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
        """A leader that has nothing to send must free its ports, too. One that hears no node lets another head try.

        A coordinator whose database is silent can't commit anything. When it starts again, it tries all its servers.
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
            log.exception("the thread of the lease has failed")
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
        """Waits for the role, and then renews the lease."""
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
        """Takes the role if it is free. Returns the seconds until the next look."""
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
            log.error("the epoch is only in the database: %s", error)  # a head can lead with a full disk
        self.epoch = epoch
        self._signed_at = -SIGN_INTERVAL  # what the standby knew of the heads has changed
        log.info("leads from now on", extra={"epoch": epoch, "address": self._holder})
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
