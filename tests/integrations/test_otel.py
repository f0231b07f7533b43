"""Spans and metrics of locks, as the SDK of OpenTelemetry exports them."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from typing import Any

import pytest
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.trace import StatusCode, Tracer

from aiodlock import Backoff, Lease, LeaseLostError, LockClient, LockTimeout, ServerUnreachable
from aiodlock.otel import OtelObserver
from tests.conftest import MakeClient
from tests.support.polling import wait_for_cancellation, wait_until
from tests.support.processes import base as processes
from tests.support.proxy import ChaosProxy

URL = "memory://"


class Telemetry:
    """What was exported; both providers are of this test alone."""

    def __init__(self) -> None:
        self.exporter = InMemorySpanExporter()
        self.tracers = TracerProvider()
        self.tracers.add_span_processor(SimpleSpanProcessor(self.exporter))
        self.reader = InMemoryMetricReader()
        self.meters = MeterProvider([self.reader])
        self.tracer: Tracer = self.tracers.get_tracer("test")

    def observer(self, **options: Any) -> OtelObserver:
        return OtelObserver(tracer_provider=self.tracers, meter_provider=self.meters, **options)

    def spans(self, name: str) -> list[ReadableSpan]:
        """The ended ones of that name."""
        return [span for span in self.exporter.get_finished_spans() if span.name == name]

    @property
    def hold(self) -> ReadableSpan:
        """The only span of a lease."""
        (span,) = self.spans("aiodlock.lock.hold")
        return span

    def points(self, name: str) -> list[Any]:
        """The points of a metric, one for each set of attributes."""
        data = self.reader.get_metrics_data()
        if data is None:
            return []
        return [
            point
            for resource in data.resource_metrics
            for scope in resource.scope_metrics
            for metric in scope.metrics
            if metric.name == name
            for point in metric.data.data_points
        ]

    def counted(self, name: str, attribute: str) -> dict[str, int]:
        """How much was counted, by one attribute."""
        return {str(p.attributes[attribute]): int(p.value) for p in self.points(name)}


@pytest.fixture
def telemetry() -> Iterator[Telemetry]:
    telemetry = Telemetry()
    yield telemetry
    telemetry.tracers.shutdown()
    telemetry.meters.shutdown()


def get_attributes(span: ReadableSpan) -> dict[str, Any]:
    return dict(span.attributes or {})


@pytest.fixture
async def locks(telemetry: Telemetry) -> AsyncIterator[LockClient]:
    async with LockClient.from_url(URL, observer=telemetry.observer()) as locks:
        yield locks


async def test_spans_of_a_lock_are_the_callers(telemetry: Telemetry, locks: LockClient) -> None:
    """Both; the second is linked to the first; the body's spans are the caller's, too."""
    with telemetry.tracer.start_as_current_span("request") as request:
        async with locks.lock("invoice:42") as lease:
            with telemetry.tracer.start_as_current_span("body"):
                assert telemetry.spans("aiodlock.lock.hold") == []
    (body,), (wait,) = telemetry.spans("body"), telemetry.spans("aiodlock.lock.wait")
    for span in (wait, telemetry.hold, body):
        assert span.parent is not None
        assert span.parent.span_id == request.get_span_context().span_id
        assert span.status.status_code is StatusCode.UNSET
    assert [link.context for link in telemetry.hold.links] == [wait.context]
    of_both = {
        "aiodlock.lock.name": "invoice:42",
        "aiodlock.lock.kind": "lock",
        "aiodlock.lock.holder": lease.holder,
    }
    assert get_attributes(wait) == {**of_both, "aiodlock.lock.outcome": "acquired"}
    assert get_attributes(telemetry.hold) == {
        **of_both,
        "aiodlock.lock.fencing_token": lease.fencing_token,
        "aiodlock.lock.outcome": "released",
    }


async def test_spans_of_a_waiting_task_are_its_own(telemetry: Telemetry, locks: LockClient) -> None:
    """Each task has its own; the hand-over from another one changes nothing."""
    first = await locks.lock("x").acquire()

    async def wait() -> None:
        with telemetry.tracer.start_as_current_span("waiter"):
            async with locks.lock("x"):
                pass

    waiting = asyncio.create_task(wait())
    await asyncio.sleep(0.06)
    await first.release()
    await waiting
    (waiter,) = telemetry.spans("waiter")
    for what in ("wait", "hold"):
        parents = [span.parent for span in telemetry.spans(f"aiodlock.lock.{what}")]
        assert [parent and parent.span_id for parent in parents] == [None, waiter.context.span_id]
        # The SDK's own boundaries would put all below 5 s into one bucket.
        (point,) = telemetry.points(f"aiodlock.lock.{what}.duration")
        assert point.explicit_bounds[:2] == (0.0005, 0.001)
        assert sum(1 for count in point.bucket_counts if count) >= 2
        assert point.max == pytest.approx(0.06, abs=0.002)


async def test_span_of_a_lost_lease_is_an_error(telemetry: Telemetry, locks: LockClient) -> None:
    lease = await locks.lock("x", ttl=0.1, auto_extend=False).acquire()
    await lease.wait_lost()
    assert telemetry.hold.status.status_code is StatusCode.ERROR
    assert "the TTL expired" in str(telemetry.hold.status.description)
    assert get_attributes(telemetry.hold)["aiodlock.lock.outcome"] == "lost"
    assert get_attributes(telemetry.hold)["aiodlock.lock.lost_reason"] == "expired"
    await lease.release()
    assert len(telemetry.spans("aiodlock.lock.hold")) == 1
    assert telemetry.counted("aiodlock.lock.lost", "aiodlock.lock.lost_reason") == {"expired": 1}


async def test_span_of_a_job_that_failed_has_the_error(
    telemetry: Telemetry, locks: LockClient
) -> None:
    """The lease was released in good order; the counter has the type of the error."""

    async def work(lease: Lease) -> None:
        if not telemetry.exporter.get_finished_spans()[1:]:
            raise ValueError("no disk")

    await locks.run("x", work, retry=Backoff(initial=0.01))
    failed, well = telemetry.spans("aiodlock.lock.hold")
    assert failed.status.description == "no disk"
    assert [event.name for event in failed.events] == ["exception"]
    assert get_attributes(failed)["error.type"] == "ValueError"
    assert get_attributes(failed)["aiodlock.lock.outcome"] == "released"
    assert well.status.status_code is StatusCode.UNSET
    assert telemetry.counted("aiodlock.job.failures", "error.type") == {"ValueError": 1}


async def test_span_of_a_lease_at_risk_says_when(
    telemetry: Telemetry, make_client: MakeClient, proxy: ChaosProxy
) -> None:
    """An event in the span; the counter of extensions has both outcomes."""

    def extended() -> dict[str, int]:
        return telemetry.counted("aiodlock.lock.extensions", "aiodlock.lock.outcome")

    async with make_client(proxy.url, observer=telemetry.observer()).lock("x", ttl=1):
        proxy.black_hole()
        await wait_until(lambda: "at_risk" in extended())
        proxy.heal()
        await wait_until(lambda: "extended" in extended())
    assert [event.name for event in telemetry.hold.events] == ["at risk"]
    assert extended()["at_risk"] == 1


async def test_span_of_who_did_not_get_it_is_an_error_only_where_there_is_trouble(
    telemetry: Telemetry, make_client: MakeClient, proxy: ChaosProxy
) -> None:
    """That another holds the lock is none; that the server is away is one."""
    locks = make_client(proxy.url, observer=telemetry.observer(), request_timeout=0.5)
    async with make_client().lock("x"):
        with pytest.raises(LockTimeout):
            await locks.lock("x").acquire(wait_timeout=0.3)
        waiting = asyncio.create_task(locks.lock("x").acquire())
        await asyncio.sleep(0.1)
        waiting.cancel()
        await asyncio.wait([waiting])
        proxy.black_hole()
        with pytest.raises(ServerUnreachable):
            await locks.lock("x").acquire(wait_timeout=0.5)
    spans = telemetry.spans("aiodlock.lock.wait")
    assert {get_attributes(it)["aiodlock.lock.outcome"]: it.status.status_code for it in spans} == {
        "timeout": StatusCode.UNSET,
        "cancelled": StatusCode.UNSET,
        "unreachable": StatusCode.ERROR,
    }
    assert get_attributes(spans[-1])["error.type"] == "ServerUnreachable"
    outcomes = telemetry.counted("aiodlock.lock.acquisitions", "aiodlock.lock.outcome")
    assert outcomes == {"timeout": 1, "cancelled": 1, "unreachable": 1}


async def test_many_names_have_no_more_metrics(telemetry: Telemetry, locks: LockClient) -> None:
    """No name is a label, unless one was made of it."""
    for number in range(5):
        async with locks.lock(f"customer:{number}") as lease:
            await lease.extend()
    for name in ("wait.duration", "hold.duration", "acquisitions", "extensions"):
        (point,) = telemetry.points(f"aiodlock.lock.{name}")
        assert set(point.attributes) == {"aiodlock.lock.kind", "aiodlock.lock.outcome"}
        assert getattr(point, "count", None) == 5 or point.value == 5


async def test_metrics_with_a_name_attribute_carry_it(telemetry: Telemetry) -> None:
    """A template, for example; spans have the whole name; one that fails breaks no lock."""
    observer = telemetry.observer(name_attribute=lambda name: name[: name.index(":")])
    names = ["customer:1", "customer:2", "invoice:1", "fails"]
    async with LockClient.from_url(URL, observer=observer) as locks:
        for name in names:
            async with locks.lock(name):
                pass
    counted = telemetry.counted("aiodlock.lock.acquisitions", "aiodlock.lock.name")
    assert (counted["customer"], counted["invoice"]) == (2, 1)
    holds = telemetry.spans("aiodlock.lock.hold")
    assert [get_attributes(span)["aiodlock.lock.name"] for span in holds] == names


async def test_observer_of_a_closed_client_keeps_no_span(telemetry: Telemetry) -> None:
    """Neither of those who held, nor of those who waited."""
    observer = telemetry.observer()
    async with LockClient.from_url(URL, observer=observer) as locks:

        async def body() -> None:
            async with locks.lock("x"):
                await wait_for_cancellation()

        working = [asyncio.create_task(body()) for _ in range(2)]
        await wait_until(lambda: len(observer._hold_spans) == len(observer._wait_spans) == 1)
    results = await asyncio.gather(*working, return_exceptions=True)
    assert {type(result) for result in results} == {LeaseLostError, RuntimeError}
    assert (observer._wait_spans, observer._hold_spans) == ({}, {})


@pytest.mark.parametrize("name_attribute", ["name", 1])
def test_name_attribute_that_is_no_function_is_refused(name_attribute: Any) -> None:
    with pytest.raises(TypeError, match="name_attribute must be a function"):
        OtelObserver(name_attribute=name_attribute)


async def test_observer_without_an_sdk_does_nothing() -> None:
    """The API alone is enough to run."""
    async with LockClient.from_url(URL, observer=OtelObserver()) as locks, locks.lock("x"):
        pass


def test_module_without_opentelemetry_says_what_to_install() -> None:
    """And nothing else of aiodlock imports it."""
    script = """
import sys
sys.modules["opentelemetry"] = None
import aiodlock
try:
    import aiodlock.otel
except ImportError as error:
    print(error)
"""
    says = "aiodlock.otel requires OpenTelemetry: pip install 'aiodlock[otel]'\n"
    assert processes.run_script(script) == (0, says, "")
