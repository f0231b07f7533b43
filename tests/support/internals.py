"""Every private name that a test uses: when a file of the package moves, only this one changes."""

from aiodlock import _client
from aiodlock._backends import redis as _store
from aiodlock._backends.etcd import backend as _etcd_store
from aiodlock._backends.etcd import diagnostics as _etcd_operators
from aiodlock._backends.etcd import wakeups as _etcd_watch
from aiodlock._backends.etcd.connection import Gateway, Unreached, read_answer
from aiodlock._backends.postgres.commands import key_of as postgres_key_of
from aiodlock._backends.redis import batching as _extensions
from aiodlock._backends.redis import connect as _source
from aiodlock._backends.redis import keys as _keys
from aiodlock._backends.redis.backend import RedisStore
from aiodlock._backends.redis.compat import CLUSTER_INTERNALS, INTERNALS, NAMELESS
from aiodlock._backends.redis.connection import multiplexer as _mux
from aiodlock._backends.redis.connection.multiplexer import Link
from aiodlock._backends.redis.connection.protocol import Script, digest, pack, with_includes
from aiodlock._backends.redis.connection.pubsub import Inbox
from aiodlock._backends.redis.inspection import agreed
from aiodlock._backends.redis.quorum.backend import QuorumStore
from aiodlock._backends.redis.quorum.contender import Ballot, Part
from aiodlock._backends.redis.quorum.voting import _GRACE_S, Outcome, Round, Tally
from aiodlock._backends.resolver import AddressRotation, probe_servers, resolve
from aiodlock._backends.urls import Endpoint, read_url
from aiodlock._backends.zookeeper import backend as _zk_store
from aiodlock._backends.zookeeper import contender as _zk_place
from aiodlock._backends.zookeeper import lock_queue as _zk_line
from aiodlock._backends.zookeeper import protocol as _zk_wire
from aiodlock._backends.zookeeper.connection import Session as ZooKeeperSession
from aiodlock._core import acquire as _waiting
from aiodlock._core import clock as _clock
from aiodlock._core import controller as _hold
from aiodlock._core import tokens as _names
from aiodlock._core import watchdog as _watchdog
from aiodlock._core.acquire import QueuedWait
from aiodlock._core.backend import (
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
from aiodlock._core.clock import TTL_MAX_S
from aiodlock._core.events import METHODS, LockEvent
from aiodlock._core.lease import hold_of
from aiodlock._core.options import LockOptions
from aiodlock._core.state import Validity
from aiodlock._core.tasks import Background
from aiodlock._core.ticket import Ticket
from aiodlock._core.tokens import Access
from aiodlock._core.watchdog import Watchdog
from aiodlock._recipes.partition import group as _group
from aiodlock._recipes.partition import item_source as _listing
from aiodlock._recipes.partition import member as _member
from aiodlock._recipes.partition import worker as _serving
from aiodlock.cli import _parser
from aiodlock.cli.admin.formatting import Look
from aiodlock.cli.admin.search import glob_of, name_of
from aiodlock.cli.admin.wait import pause_s
from aiodlock.cli.demo.scenario import (
    NS_PER_S,
    Interval,
    is_as_promised,
    out_of_order,
    overlaps,
    row,
)
from aiodlock.cli.doctor import collect as _doctor_ask
from aiodlock.cli.doctor import connection as _doctor_asker
from aiodlock.cli.doctor import measure as _doctor_measure
from aiodlock.cli.doctor import words
from aiodlock.cli.doctor.catalog import CHECKS, KINDS, Finding, Severity, worst
from aiodlock.cli.doctor.checks import findings
from aiodlock.cli.doctor.collect import facts_of, trouble_of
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
from aiodlock.cli.doctor.quorum_checks import between
from aiodlock.cli.doctor.report import as_json, as_text
from aiodlock.cli.options import ExitCode, shown
from aiodlock.cli.run import _command
from aiodlock.cli.run import process as _child
from aiodlock.cli.run.signals import Inbox as SignalInbox
from aiodlock.cli.run.supervisor import _end_in_time, _status
from aiodlock.cli.table import Cell, Tone, can_colour, table
from aiodlock.cli.terminal import harmless, quoted, span
from aiodlock.redispy import _acquisition, _lock
from aiodlock.redispy import _wait_queue as _line
from aiodlock.testing._redis import _binary, _death_pact, _free_port
