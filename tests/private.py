"""Every private name that a test uses: when a file of the package moves, only this one changes."""

from aiodlock import _client
from aiodlock._core import clock as _clock
from aiodlock._core import hold as _hold
from aiodlock._core import names as _names
from aiodlock._core import waiting as _waiting
from aiodlock._core import watchdog as _watchdog
from aiodlock._core.clock import TTL_MAX_S
from aiodlock._core.lease import hold_of
from aiodlock._core.names import Access
from aiodlock._core.observer import METHODS, LockEvent
from aiodlock._core.options import LockOptions
from aiodlock._core.state import Validity
from aiodlock._core.store import (
    NOT_A_LOCK,
    Acquisition,
    Holding,
    NoAnswer,
    NotOurs,
    QueueStore,
    Refused,
    Released,
    Standing,
)
from aiodlock._core.tasks import Background
from aiodlock._core.ticket import Ticket
from aiodlock._core.waiting import QueuedWait
from aiodlock._core.watchdog import Watchdog
from aiodlock._kinds.share import group as _group
from aiodlock._kinds.share import listing as _listing
from aiodlock._kinds.share import member as _member
from aiodlock._kinds.share import serving as _serving
from aiodlock._stores import redis as _store
from aiodlock._stores.etcd import operators as _etcd_operators
from aiodlock._stores.etcd import store as _etcd_store
from aiodlock._stores.etcd import watch as _etcd_watch
from aiodlock._stores.etcd.gateway import Gateway, Unreached, read_answer
from aiodlock._stores.postgres.verbs import key_of as postgres_key_of
from aiodlock._stores.redis import connect as _source
from aiodlock._stores.redis import extensions as _extensions
from aiodlock._stores.redis import keys as _keys
from aiodlock._stores.redis.connection import link as _mux
from aiodlock._stores.redis.connection.inbox import Inbox
from aiodlock._stores.redis.connection.link import Link
from aiodlock._stores.redis.connection.wire import Script, digest, pack, with_includes
from aiodlock._stores.redis.quorum.ballot import Ballot, Part
from aiodlock._stores.redis.quorum.round import _GRACE_S, Outcome, Round, Tally
from aiodlock._stores.redis.quorum.store import QuorumStore
from aiodlock._stores.redis.redis_py import CLUSTER_INTERNALS, INTERNALS, NAMELESS
from aiodlock._stores.redis.standing import agreed
from aiodlock._stores.redis.store import RedisStore
from aiodlock._stores.resolver import AddressRotation, probe_servers, resolve
from aiodlock._stores.urls import Endpoint, read_url
from aiodlock._stores.zookeeper import line as _zk_line
from aiodlock._stores.zookeeper import place as _zk_place
from aiodlock._stores.zookeeper import store as _zk_store
from aiodlock._stores.zookeeper import wire as _zk_wire
from aiodlock._stores.zookeeper.sessions import Session as ZooKeeperSession
from aiodlock.cli import _parser
from aiodlock.cli.connecting import ExitCode, shown
from aiodlock.cli.demo.story import NS_PER_S, Interval, is_as_promised, out_of_order, overlaps, row
from aiodlock.cli.doctor import ask as _doctor_ask
from aiodlock.cli.doctor import asker as _doctor_asker
from aiodlock.cli.doctor import measure as _doctor_measure
from aiodlock.cli.doctor import words
from aiodlock.cli.doctor.ask import facts_of, trouble_of
from aiodlock.cli.doctor.command import examined, exit_code
from aiodlock.cli.doctor.facts import (
    Clock,
    Facts,
    Leftovers,
    Plan,
    SlowCommand,
    lines_of,
    replicas_of,
)
from aiodlock.cli.doctor.findings import findings
from aiodlock.cli.doctor.kinds import CHECKS, KINDS, Finding, Severity, worst
from aiodlock.cli.doctor.quorum import between
from aiodlock.cli.doctor.show import as_json, as_text
from aiodlock.cli.look.search import glob_of, name_of
from aiodlock.cli.look.telling import Look
from aiodlock.cli.look.wait import pause_s
from aiodlock.cli.run import _command
from aiodlock.cli.run import child as _child
from aiodlock.cli.run.course import _end_in_time, _status
from aiodlock.cli.run.shell import Inbox as SignalInbox
from aiodlock.cli.screen import harmless, quoted, span
from aiodlock.cli.table import Cell, Tone, can_colour, table
from aiodlock.redispy import _acquisition, _line, _lock
from aiodlock.testing._server import _binary, _death_pact, _free_port
