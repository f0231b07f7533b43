"""Check the documented alerts for jobs with promtool.

Real jobs run on the virtual clock, and each instance's real exporter is scraped once a minute.
"""

import asyncio
import contextlib
import itertools
import json
import time
from datetime import datetime

import pytest

# The quick tests collect this file without the `deep` group, to check the mutation catalog.
pytest.importorskip("opentelemetry.exporter.prometheus")

from opentelemetry.exporter.prometheus import PrometheusMetricReader
from opentelemetry.sdk.metrics import MeterProvider
from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.parser import text_string_to_metric_families

from aiodlock import Backoff
from aiodlock._core.interface.backend import SupportsQueue
from aiodlock.otel import OtelObserver
from tests.integrations.promtool import RULES_FILE, run_promtool

pytestmark = [pytest.mark.deep, pytest.mark.virtual]

START = datetime.fromisoformat("2030-03-01T02:50:30Z").timestamp()
DAILY = {"cron": "0 3 * * *"}  # Due in minute 9.5.
ALERTS = {
    "LockJobOverdue": ("critical", "Job report of shop is due, but has not succeeded"),
    "LockJobGone": ("warning", "Job report of shop is due, but no instance has it"),
}


def takes(seconds, *, fails=False):
    async def work():
        await asyncio.sleep(seconds)
        if fails:
            raise KeyError

    return work


succeeds = takes(1)
raises = takes(20, fails=True)
hangs = takes(10**9)


class Fleet:
    """The instances of a service that has the job "report", and their scrapes so far.

    Attributes:
        namespace: The label that Prometheus gives to new instances, and that alerts must have.
        has_collector: Whether the samples are pushed, so that nothing marks a series as stale.
        recorded: The last value that earlier rules recorded for each series, in minute 0.
    """

    def __init__(self, make_client, folder):
        self.namespace = None
        self.has_collector = False
        self.recorded = {}
        self._make_client = make_client
        self._folder = folder
        self._numbers = itertools.count()
        self._instances = {}
        self._scrapes = []

    async def start(self, work, *url, **options):
        """Start an instance, and return its job group."""
        registry = CollectorRegistry()
        provider = MeterProvider(
            [PrometheusMetricReader(registry=registry)], shutdown_on_exit=False
        )
        observer = OtelObserver(meter_provider=provider)
        locks = self._make_client(*url, observer=observer, prefix=f"{self.namespace}:")
        stack = contextlib.AsyncExitStack()
        await stack.enter_async_context(locks)
        jobs = await stack.enter_async_context(locks.job_group(shutdown_timeout=0))
        self._instances[next(self._numbers)] = (registry, stack, self._labels)
        await jobs.start("report", work, **options)
        return jobs

    async def stop(self, count=None):
        """Stop the `count` oldest instances, or all of them."""
        for number in list(self._instances)[:count]:
            _, stack, _ = self._instances.pop(number)
            await stack.aclose()

    async def deploy(self, work, instances=1, **options):
        old_instances = len(self._instances)
        for _ in range(instances):
            await self.start(work, **options)
        await self.stop(old_instances)

    async def run_until(self, minute):
        while len(self._scrapes) <= minute:
            await asyncio.sleep(START + 60 * len(self._scrapes) - time.time())
            self._scrapes.append(dict(self._scrape()))
        await asyncio.sleep(START + 60 * minute - time.time())

    async def check(self, until, *, overdue=(), gone=(), unchecked=()):
        """Run until a minute, and assert in exactly which minutes each alert has been firing."""
        await self.run_until(until)
        checks = [
            build_check(alert, minute, self._labels, is_firing=minute in minutes)
            for alert, minutes in (("LockJobOverdue", overdue), ("LockJobGone", gone))
            for minute in range(until + 1)
            if minute not in unchecked
        ]
        case = {"interval": "1m", "input_series": self._list_series(), "alert_rule_test": checks}
        tests = self._folder / "tests.json"
        tests.write_text(json.dumps({"rule_files": [str(RULES_FILE)], "tests": [case]}))
        run_promtool("test", "rules", tests)

    @property
    def _labels(self):
        return {"job": "shop", "namespace": self.namespace} if self.namespace else {"job": "shop"}

    def _scrape(self):
        for number, (registry, _, target_labels) in self._instances.items():
            for family in text_string_to_metric_families(generate_latest(registry).decode()):
                if family.type != "gauge" or not family.name.startswith("aiodlock_job"):
                    continue
                origin = START if "due_time" in family.name else 0  # promtool's clock starts at 0.
                for sample in family.samples:
                    labels = {**sample.labels, **target_labels, "instance": number}
                    selector = ",".join(f'{label}="{value}"' for label, value in labels.items())
                    yield f"{sample.name}{{{selector}}}", round(sample.value - origin)

    def _list_series(self):
        series = [{"series": name, "values": str(value)} for name, value in self.recorded.items()]
        ending = "_" if self.has_collector else "stale"
        for name in set(itertools.chain(*self._scrapes)):
            values = [
                str(scrape.get(name, ending if name in previous else "_"))
                for previous, scrape in itertools.pairwise([{}, *self._scrapes])
            ]
            series.append({"series": name, "values": " ".join(values)})
        return series


def build_check(alert, minute, labels, *, is_firing):
    severity, summary = ALERTS[alert]
    expected = {
        "exp_labels": {**labels, "aiodlock_job_name": "report", "severity": severity},
        "exp_annotations": {"summary": summary},
    }
    alerts = [expected] if is_firing else []
    return {"eval_time": f"{minute}m", "alertname": alert, "exp_alerts": alerts}


def since(minute):
    return range(minute, 1000)


@pytest.fixture
async def fleet(make_client, monkeypatch, tmp_path):
    offset = START - time.monotonic()
    monkeypatch.setattr(time, "time", lambda: time.monotonic() + offset)
    fleet = Fleet(make_client, tmp_path)
    await fleet.run_until(0.1)
    yield fleet
    await fleet.stop()


@pytest.fixture
def resting(monkeypatch):
    """Let idle jobs rest, as they do on PostgreSQL."""
    monkeypatch.setattr(SupportsQueue, "lets_jobs_rest", True)


# Jobs that have stopped


async def test_failing_job_is_hidden_by_neither_a_healthy_job_nor_a_deployment(fleet):
    jobs = await fleet.start(raises, **DAILY)
    await jobs.start("healthy", succeeds, **DAILY)
    await fleet.run_until(25)
    await fleet.deploy(raises, 2, **DAILY)
    await fleet.check(35, overdue=since(20))


async def test_restart_does_not_hide_a_failure_that_follows_a_success(fleet):
    options = {"cron": "*/30 * * * *", "misfire_grace": 30}
    await fleet.deploy(succeeds, **options)
    await fleet.run_until(15)
    await fleet.deploy(raises, **options)
    await fleet.run_until(45)
    await fleet.deploy(raises, **options)
    await fleet.check(52, overdue=since(50))


async def test_alert_ends_at_the_next_success(fleet):
    await fleet.deploy(raises, every=300)
    await fleet.run_until(14.5)
    await fleet.deploy(succeeds, every=300)
    await fleet.check(18, overdue=range(11, 15))


async def test_longer_misfire_grace_runs_a_skipped_tick_and_ends_the_alert(fleet):
    ticks = []

    async def record(lease):
        ticks.append(lease.scheduled_at.isoformat())

    await fleet.deploy(raises, **DAILY)
    await fleet.run_until(22.5)
    await fleet.deploy(record, **DAILY)
    await fleet.run_until(25.5)
    assert ticks == []
    await fleet.start(record, **DAILY, misfire_grace=4 * 3600)
    await fleet.run_until(28.5)
    await fleet.deploy(record, **DAILY)
    await fleet.check(45, overdue=range(20, 26))
    assert ticks == ["2030-03-01T03:00:00+00:00"]


async def test_slow_retries_do_not_hide_a_failure(fleet):
    await fleet.deploy(takes(200, fails=True), every=86400)
    await fleet.check(16, overdue=since(11))


async def test_cooldown_before_a_retry_is_no_success(fleet):
    await fleet.deploy(raises, 2, every=7200, retry=Backoff(initial=600, maximum=600))
    await fleet.check(13, overdue=since(11))


async def test_run_hangs_until_the_next_is_overdue(fleet):
    await fleet.deploy(hangs, every=300)
    await fleet.check(18, overdue=since(16))


async def test_daily_run_hangs_until_its_max_hold(fleet):
    await fleet.deploy(hangs, **DAILY, max_hold=900)
    await fleet.check(33, overdue=since(30))


async def test_job_cannot_reach_its_server(fleet, proxy):
    await fleet.start(succeeds, proxy.url, cron="*/5 * * * *")
    await fleet.run_until(6)
    proxy.black_hole()
    await fleet.check(22, overdue=since(20))
    proxy.heal(deliver=False)


@pytest.mark.parametrize("period", [2, 6])
async def test_instances_of_a_daily_job_keep_crashing_in_its_run(fleet, period):
    """Kubernetes waits up to 5 minutes before it restarts a container."""
    for minute in range(0, 24, period):
        await fleet.run_until(minute + 0.7)
        await fleet.start(hangs, every=86400)
        await fleet.run_until(minute + 1.2)
        await fleet.stop()
    await fleet.check(24, overdue=since(13 if period == 6 else 15))


@pytest.mark.parametrize("has_collector", [False, True])
async def test_each_run_crashes_its_process_after_one_export(fleet, has_collector):
    """Without a staleness marker, each dead process's allowance counts for five more minutes."""
    fleet.has_collector = has_collector
    for minute in range(0, 30, 6):
        await fleet.run_until(minute + 0.1)
        await fleet.start(hangs, every=86400)
        await fleet.run_until(minute + 1.2)
        await fleet.stop()
    await fleet.check(30, overdue=since(16), unchecked=range(11, 16))


@pytest.mark.parametrize("namespace", ["production", None])
async def test_healthy_job_in_another_namespace_hides_nothing(fleet, namespace):
    fleet.namespace = "staging"
    await fleet.start(succeeds, every=300)
    fleet.namespace = namespace
    await fleet.start(raises, every=300)
    await fleet.check(14, overdue=since(11))


async def test_job_is_gone_from_one_of_two_namespaces(fleet):
    fleet.namespace = "production"
    await fleet.start(succeeds, every=20)
    fleet.namespace = "staging"
    await fleet.start(succeeds, every=20)
    await fleet.run_until(3.1)
    await fleet.stop(1)
    fleet.namespace = "production"
    await fleet.check(20, gone=since(17), unchecked=[16])


async def test_removed_job_gets_only_the_warning(fleet):
    await fleet.deploy(succeeds, every=20)
    await fleet.run_until(3.1)
    await fleet.stop()
    # Prometheus 2 and 3 differ in whether a range includes its first instant.
    await fleet.check(20, gone=since(17), unchecked=[16])


async def test_job_with_resting_standbys_starts_failing(fleet, resting):
    outcomes = iter([succeeds] * 2)

    async def work():
        await next(outcomes, raises)()

    await fleet.deploy(work, 3, every=300)
    await fleet.check(23, overdue=since(21))


async def test_new_schedule_fails(fleet):
    await fleet.deploy(succeeds, cron="0 * * * *")
    await fleet.run_until(50)
    await fleet.deploy(raises, cron="30 * * * *")
    await fleet.check(112, overdue=since(110))


@pytest.mark.parametrize(
    ("schedule", "minute"),
    [({"cron": "0 * * * *"}, 140), ({"every": 300}, 94)],
    ids=["cron", "every"],
)
async def test_daily_job_becomes_frequent_and_fails(fleet, schedule, minute):
    await fleet.deploy(succeeds, **DAILY)
    await fleet.run_until(80.5)
    await fleet.deploy(raises, **schedule)
    await fleet.check(minute + 2, overdue=since(minute), unchecked=[minute - 1])


async def test_restart_does_not_hide_the_failure_of_a_new_schedule(fleet):
    await fleet.deploy(succeeds, **DAILY)
    await fleet.run_until(15)
    await fleet.deploy(raises, cron="20 * * * *")
    await fleet.run_until(37)
    await fleet.deploy(raises, cron="20 * * * *")
    await fleet.check(42, overdue=since(40))


async def test_instances_with_two_schedules_crash_in_turn(fleet):
    for minute in range(0, 20, 2):
        await fleet.run_until(minute + 0.7)
        await fleet.start(hangs, every=86400 if minute % 4 else 43200)
        await fleet.run_until(minute + 1.2)
        await fleet.stop()
    await fleet.check(20, overdue=since(17))


async def test_long_absence_does_not_hide_a_failure(fleet):
    await fleet.deploy(raises, **DAILY)
    await fleet.run_until(12.5)
    await fleet.stop()
    await fleet.run_until(23.5)
    await fleet.deploy(raises, **DAILY)
    await fleet.check(31, overdue=since(29), unchecked=[20])


@pytest.mark.parametrize("instances", [1, 2])
async def test_max_hold_does_not_hide_the_slow_failures_of_a_frequent_job(fleet, instances):
    await fleet.deploy(takes(200, fails=True), instances, every=60, max_hold=3600)
    await fleet.check(16, overdue=since(11 if instances == 1 else 12))


# Healthy jobs


@pytest.mark.parametrize("namespace", ["production", None])
async def test_upgrade_from_the_rules_without_namespaces(fleet, namespace):
    """If Prometheus is restarted to load the rules, it does not mark the old records as stale."""
    job = 'job="shop",aiodlock_job_name="report"'
    schedule = f'{job},aiodlock_job_schedule="every 300"'
    fleet.recorded = {
        f"aiodlock:job_schedule:present{{{schedule}}}": 1,
        f"aiodlock:job_schedule_previous_due_time:seconds{{{schedule}}}": 6,
        f"aiodlock:job_schedule_due_time:seconds{{{schedule}}}": 6,
        f"aiodlock:job_due_time:seconds{{{job}}}": 6,
        f"aiodlock:job_allowance:seconds{{{job}}}": 0,
    }
    fleet.namespace = namespace
    await fleet.deploy(succeeds, every=300)
    await fleet.check(30)


async def test_slow_run_is_exported_through_a_collector(fleet):
    fleet.has_collector = True
    await fleet.deploy(takes(1500), **DAILY)
    await fleet.check(45)


async def test_frequent_job_becomes_daily(fleet):
    await fleet.deploy(succeeds, every=120)
    await fleet.run_until(3)
    await fleet.deploy(succeeds, cron="0 15 * * *")
    await fleet.check(25)


async def test_new_cron_job_is_moved_before_its_first_run(fleet):
    await fleet.deploy(succeeds, **DAILY)
    await fleet.run_until(5)
    await fleet.deploy(succeeds, **DAILY, timezone="America/New_York")
    await fleet.check(25)


async def test_changed_schedule_is_rolled_back(fleet):
    await fleet.deploy(succeeds, cron="0 * * * *")
    await fleet.run_until(15)
    await fleet.deploy(succeeds, **DAILY)
    await fleet.run_until(80)
    await fleet.deploy(succeeds, cron="0 * * * *")
    await fleet.check(95)


@pytest.mark.parametrize("every", [5, 60])
async def test_slow_run_after_a_failure_that_another_instance_made_up_for(fleet, every):
    runs = []

    async def fail_and_then_take_long():
        runs.append("first")
        await (takes(2, fails=True) if len(runs) == 1 else takes(1200))()

    async def succeed():
        runs.append("second")

    await fleet.start(fail_and_then_take_long, every=every, max_hold=3600)
    await fleet.start(succeed, every=every, max_hold=3600)
    await fleet.check(18)
    assert runs == ["first", "second", "first"]


async def test_standby_and_deployments_around_a_tick(fleet):
    for minute in (0.1, 9.4, 9.52, 15):
        await fleet.run_until(minute)
        await fleet.deploy(succeeds, 2, **DAILY)
    await fleet.check(30)


@pytest.mark.parametrize("schedule", [DAILY, {"every": 86400}], ids=["cron", "every"])
async def test_success_that_was_never_scraped(fleet, schedule):
    await fleet.run_until(8.9)
    await fleet.deploy(takes(10), **schedule)
    await fleet.run_until(9.8)
    await fleet.stop()
    await fleet.run_until(12)
    await fleet.deploy(succeeds, **schedule)
    await fleet.check(25)


async def test_slow_run_that_a_deployment_repeats(fleet):
    await fleet.deploy(takes(1000), **DAILY)
    await fleet.run_until(25)
    await fleet.deploy(takes(1000), **DAILY)
    await fleet.check(45)


async def test_slow_run_of_a_frequent_job_within_its_max_hold(fleet):
    await fleet.deploy(takes(800), every=60, max_hold=900)
    await fleet.check(15)


async def test_long_run_skips_a_tick_and_its_instance_leaves(fleet):
    durations = iter([1300])

    async def work():
        await asyncio.sleep(next(durations, 0))

    await fleet.deploy(work, 2, cron="*/20 * * * *", misfire_grace=30)
    await fleet.run_until(33)
    await fleet.stop(1)
    await fleet.check(48)


async def test_resting_standby_outlives_the_instance_that_ran(fleet, resting):
    await fleet.deploy(succeeds, 3, every=1800)
    await fleet.run_until(32)
    await fleet.stop(2)
    await fleet.check(75)
