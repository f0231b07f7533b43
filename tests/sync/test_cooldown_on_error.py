"""`cooldown_on_error` in the blocking client."""

import threading

import pytest

from tests.support.late_calls import fail_call
from tests.support.polling import HANG_TIMEOUT_S


@pytest.mark.parametrize("max_hold", [None, 600])
@pytest.mark.parametrize("names", [["a"], ["a", "b"]], ids=["lock", "multi-lock"])
def test_call_that_fails_in_another_thread_starts_the_cooldown(locks, pool, names, max_hold):
    create = locks.lock if len(names) == 1 else locks.multi_lock
    with pytest.raises(TimeoutError), create(*names, max_hold=max_hold) as lease:
        with pytest.raises(ValueError, match="duration must be"):
            lease.cooldown_on_error(0)
        pool.submit(fail_call, lease, 3600).result()
    for name in names:
        info = locks.lock(name).inspect()
        assert info.in_cooldown
        assert info.ttl_left > 3000


def test_longest_call_of_several_threads_decides(locks, pool):
    barrier = threading.Barrier(8, timeout=HANG_TIMEOUT_S)

    def call(hours):
        barrier.wait()
        with pytest.raises(TimeoutError):
            fail_call(lease, hours * 3600)

    with locks.lock("a") as lease:
        list(pool.map(call, range(1, 9)))
    assert locks.lock("a").inspect().ttl_left > 7 * 3600


def test_release_in_another_thread_covers_an_open_call(locks, pool):
    lease = locks.lock("a").acquire()
    with lease.cooldown_on_error(3600):
        assert pool.submit(lease.release).result()
    assert locks.lock("a").inspect().in_cooldown


def test_completed_call_delays_nobody(locks):
    with locks.lock("a") as lease, lease.cooldown_on_error(3600):
        pass
    assert not locks.lock("a").inspect().held
