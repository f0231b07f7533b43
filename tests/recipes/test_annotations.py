"""Passing a function to aiodlock evaluates none of its annotations.

That would run a `lazy import`, which can be slow or circular.
"""

import functools
import inspect

import pytest

from aiodlock import sync

evaluations = []


def load_model():
    evaluations.append("model")
    return int


def wrap(function):
    @functools.wraps(function)
    async def wrapper(*args, **kwargs):
        return await function(*args, **kwargs)

    return wrapper


def make_function():
    async def charge(order: load_model() = 1, *, fee: load_model() = 2) -> load_model():
        return order + fee

    return charge


def make_service():
    class Service:
        async def __call__(self, order: load_model() = 1, *, fee: load_model() = 2):
            return order + fee

        @wrap
        async def charge(self, order: load_model() = 1, *, fee: load_model() = 2):
            return order + fee

    return Service()


KINDS = {
    "function": make_function,
    "wrapped": lambda: wrap(make_function()),
    "partial": lambda: functools.partial(make_function(), fee=2),
    "method": lambda: make_service().charge,
}


@pytest.fixture(autouse=True)
def forget_evaluations():
    evaluations.clear()


@pytest.mark.parametrize("kind", KINDS)
async def test_decorating_evaluates_no_annotation(locks, kind):
    locked = locks.locked("a:{order}:{fee}")(KINDS[kind]())
    once = locks.once("b:{order}:{fee}", result_ttl=60)(KINDS[kind]())
    assert await locked() == 3
    assert not evaluations
    assert await once(5) == 7
    assert (await locks.lock("b:5:2").inspect()).result_ttl_left is not None


def test_blocking_decorator_evaluates_no_annotation():
    def charge(order: load_model()):
        return order

    with sync.LockClient.from_url("memory://") as locks:
        assert locks.locked("a:{order}")(charge)(1) == 1
    assert not evaluations


@pytest.mark.parametrize("make", [*KINDS.values(), make_service], ids=[*KINDS, "instance"])
async def test_job_evaluates_no_annotation(locks, make):
    await locks.run_job("job", make())
    assert not evaluations


async def test_declared_signature_is_respected(locks):
    async def charge(*args):
        return args

    charge.__signature__ = inspect.signature(lambda order: order)
    assert await locks.locked("a:{order}")(charge)(1) == (1,)


async def test_name_function_evaluates_no_annotation(locks):
    def name_order(order: load_model(), *, fee: load_model()):
        return f"a:{order}"

    assert await locks.locked(name_order)(make_function())() == 3
    assert not evaluations
