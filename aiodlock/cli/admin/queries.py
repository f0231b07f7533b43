"""The servers that an operator's command looks at: one, a cluster, or a quorum of several."""

from __future__ import annotations

import argparse
from collections.abc import AsyncIterator, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from typing import cast

from redis.asyncio import Redis, RedisCluster

from aiodlock import LockClient, LockError, QuorumError, ServerUnreachable
from aiodlock._backends import is_redis_url
from aiodlock._backends.redis.keys import build_keys
from aiodlock._core.backend import NoMajorityError, SupportsDiagnostics, TransientError
from aiodlock.cli.admin.formatting import LockReport
from aiodlock.cli.cluster import REQUEST_TIMEOUT_S, detect_cluster
from aiodlock.cli.options import build_client, get_urls, redact_url, to_command_error


@dataclass(frozen=True, slots=True)
class AdminClient:
    """All servers that one command sees; `nodes` are those of Redis, by what people call them."""

    locks: LockClient
    prefix: str
    nodes: Mapping[str, Redis | RedisCluster]

    async def fetch_report(self, name: str) -> LockReport:
        """What stands under *name* now. One script call for each node.

        Raises:
            ServerUnreachable, NotAllowedError: The server, or too many nodes, do not tell.
        """
        backend = self.locks._get_runtime().backend  # noqa: SLF001
        # A silent node of a cluster may take half of it, when it is asked for the map.
        timeout = REQUEST_TIMEOUT_S if len(self.nodes) > 1 else 2 * REQUEST_TIMEOUT_S
        try:
            snapshot = await backend.inspect(name, timeout=timeout, include_waiters=True)
        except NoMajorityError as error:
            raise make_unreachable_error(
                name, dict(zip(self.nodes, error.nodes.values(), strict=True))
            ) from error
        except TransientError as error:
            raise error.to_public_error("no answer", name=name) from error
        votes = dict(zip(self.nodes, snapshot.votes.values(), strict=False))
        if self.nodes:
            key = build_keys(self.prefix, name).lock
        else:
            key = cast(SupportsDiagnostics, backend).key_for(name)
        return LockReport(name, key, snapshot._replace(votes=votes))


def make_unreachable_error(name: str, errors: Mapping[str, str]) -> ServerUnreachable:
    """The error where too few nodes tell; *errors* has what each said, "" if all is well."""
    if len(errors) == 1:
        return ServerUnreachable(f"no answer: {min(errors.values())}", name=name)
    nodes = {node: error or "answers" for node, error in errors.items()}
    details = "; ".join(f"{node}: {status}" for node, status in nodes.items())
    message = f"too few nodes of the quorum answer ({details})"
    return QuorumError(message, name=name, outcome="unreachable", nodes=nodes)


@asynccontextmanager
async def open_admin_client(args: argparse.Namespace) -> AsyncIterator[AdminClient]:
    """The servers that the options name, open for this block.

    Raises:
        Failure: They are not what is allowed; or, out of the block, what `LockError` says.
    """
    urls = get_urls(args)
    locks = build_client(args)
    try:
        async with AsyncExitStack() as stack:
            nodes: dict[str, Redis | RedisCluster] = {}
            for url in filter(is_redis_url, urls):
                # A URL's own options win over these.
                redis = Redis.from_url(
                    url, socket_timeout=REQUEST_TIMEOUT_S, socket_connect_timeout=REQUEST_TIMEOUT_S
                )
                nodes[redact_url(url)] = await stack.enter_async_context(redis)
            if len(urls) == 1 and (
                cluster := await stack.enter_async_context(detect_cluster(urls[0]))
            ):
                nodes = {redact_url(urls[0]): cluster}
                locks = LockClient(cluster, prefix=args.prefix)
            await stack.enter_async_context(locks)
            yield AdminClient(locks, args.prefix, nodes)
    except LockError as error:
        raise to_command_error(error, urls) from error
