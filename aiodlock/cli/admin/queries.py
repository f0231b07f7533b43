"""The servers that an operator's command looks at: one, a cluster, or a quorum of several."""

from __future__ import annotations

import argparse
from collections.abc import AsyncIterator, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from typing import cast

from redis.asyncio import Redis, RedisCluster

from aiodlock import LockClient, LockError, QuorumError, ServerUnreachable
from aiodlock._backends import is_redis
from aiodlock._backends.redis.keys import keys_of
from aiodlock._core.backend import NoAnswer, NoMajority, TellingStore
from aiodlock.cli.admin.formatting import Look
from aiodlock.cli.cluster import REQUEST_S, cluster_at
from aiodlock.cli.options import client_of, failure_of, shown, urls_of


@dataclass(frozen=True, slots=True)
class Site:
    """All servers that one command sees; `nodes` are those of Redis, by what people call them."""

    locks: LockClient
    prefix: str
    nodes: Mapping[str, Redis | RedisCluster]

    async def look(self, name: str) -> Look:
        """What stands under *name* now. One script call for each node.

        Raises:
            ServerUnreachable, NotAllowedError: The server, or too many nodes, do not tell.
        """
        store = self.locks._bound().store  # noqa: SLF001
        # A silent node of a cluster may take half of it, when it is asked for the map.
        within = REQUEST_S if len(self.nodes) > 1 else 2 * REQUEST_S
        try:
            standing = await store.inspect(name, within=within, tells_queue=True)
        except NoMajority as error:
            raise untold(name, dict(zip(self.nodes, error.nodes.values(), strict=True))) from error
        except NoAnswer as error:
            raise error.unreachable("no answer", name=name) from error
        votes = dict(zip(self.nodes, standing.votes.values(), strict=False))
        if self.nodes:
            key = keys_of(self.prefix, name).lock
        else:
            key = cast(TellingStore, store).key_of(name)
        return Look(name, key, standing._replace(votes=votes))


def untold(name: str, troubles: Mapping[str, str]) -> ServerUnreachable:
    """The error where too few nodes tell; *troubles* has what each said, "" if all is well."""
    if len(troubles) == 1:
        return ServerUnreachable(f"no answer: {min(troubles.values())}", name=name)
    nodes = {node: trouble or "answers" for node, trouble in troubles.items()}
    said = "; ".join(f"{node}: {words}" for node, words in nodes.items())
    message = f"too few nodes of the quorum answer ({said})"
    return QuorumError(message, name=name, outcome="unreachable", nodes=nodes)


@asynccontextmanager
async def site_of(args: argparse.Namespace) -> AsyncIterator[Site]:
    """The servers that the options name, open for this block.

    Raises:
        Failure: They are not what is allowed; or, out of the block, what `LockError` says.
    """
    urls = urls_of(args)
    locks = client_of(args)
    try:
        async with AsyncExitStack() as stack:
            nodes: dict[str, Redis | RedisCluster] = {}
            for url in filter(is_redis, urls):
                # A URL's own options win over these.
                redis = Redis.from_url(
                    url, socket_timeout=REQUEST_S, socket_connect_timeout=REQUEST_S
                )
                nodes[shown(url)] = await stack.enter_async_context(redis)
            if len(urls) == 1 and (cluster := await stack.enter_async_context(cluster_at(urls[0]))):
                nodes = {shown(urls[0]): cluster}
                locks = LockClient(cluster, prefix=args.prefix)
            await stack.enter_async_context(locks)
            yield Site(locks, args.prefix, nodes)
    except LockError as error:
        raise failure_of(error, urls) from error
