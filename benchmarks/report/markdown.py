"""Render benchmark results as Markdown, for the terminal or the documentation page."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final

from ..adapters import CLIENTS
from ..harness.results import BenchmarkResults, MetricSummary
from ..thresholds import THRESHOLDS, ThresholdResult, evaluate_thresholds

OVERVIEW_COLUMNS: Final = (
    ("cycle-1", "client_cpu_us", "Client CPU time to acquire and release a lock (µs)"),
    ("cycle-1", "server_cpu_us", "Server CPU time to acquire and release a lock (µs)"),
    ("cycle-100", "cycles_per_s", "Acquisitions per second, 100 tasks on separate locks"),
    (
        "handoff-100",
        "handoff_median_ms",
        "Time from a release to the next acquisition, 100 tasks on one lock (ms)",
    ),
    ("handoff-100", "longest_wait_ms", "Longest wait, 100 tasks on one lock (ms)"),
    ("handoff-100", "connections", "Connections, 100 tasks on one lock"),
    ("idle-100", "sent_per_s", "Requests per second from each waiting task"),
)
"""The scenario, metric and heading of each column of the overview table."""
LIBRARIES: Final = (
    *("aiodlock", "redis-py", "fifo", "python-redis-lock", "pottery", "coredis"),
    *("redis-lock-py", "node-redlock"),
)
LARGE_POOL_VARIANTS: Final = {"redis-py": "redis-py-pool"}
"""Maps a client to a variant with a larger connection pool, for scenarios that need one."""
COLUMNS: Final[dict[str, str]] = {
    "cycles_per_s": "Acquire/release cycles per second",
    "healthy_ms": "Acquire/release cycle time before the server fails (ms)",
    "cycle_ms": "Acquire/release cycle time (ms)",
    "cycle_ratio": "Cycle time, as a multiple of its value before the failure",
    "longest_ms": "Longest cycle (ms)",
    "client_cpu_us": "Client CPU time per cycle (µs)",
    "cpu_ratio": "Client CPU time, as a multiple of its value before the failure",
    "server_cpu_us": "Server CPU time per cycle (µs)",
    "handoff_median_ms": "Time from a release to the next acquisition, median (ms)",
    "handoff_p99_ms": "Time from a release to the next acquisition, p99 (ms)",
    "longest_wait_ms": "Longest wait (ms)",
    "jain": "Fairness (Jain's index, where 1 is perfectly fair)",
    "sent": "Requests per cycle",
    "evalsha": "Lua script calls per cycle",
    "calls": "Redis commands per cycle, including those inside scripts",
    "client_cpu_s_per_s": "Client CPU usage (cores)",
    "server_cpu_s_per_s": "Server CPU usage (cores)",
    "sent_per_s": "Requests per second from each waiter",
    "lag_p99_ms": "p99 event loop lag (ms)",
    "lag_max_ms": "Maximum event loop lag (ms)",
    "lag_max_no_gc_ms": "Maximum event loop lag excluding GC (ms)",
    "resident_kb": "Client memory per held lock (kB, resident)",
    "traced_kb": "Client memory per held lock (kB, measured with tracemalloc)",
    "keys_bytes": "Server memory per lock or waiter, keys only (bytes)",
    "server_bytes": "Server memory per lock or waiter, including connection buffers (bytes)",
    "published_to_nodes": "Pub/Sub messages between cluster nodes per cycle",
    "connections": "Connections per server",
    "lost": "Lost leases",
    "overlaps": "Mutual exclusion violations",
    "errors": "Errors",
}
"""Column headings by metric, in display order. Tables omit metrics that were not measured."""
LEASE_COLUMNS: Final = {**COLUMNS, "sent_per_s": "Requests per second for each held lock"}
FAULT_COLUMNS: Final = {**COLUMNS, "cycle_ms": "Acquire/release cycle time during the failure (ms)"}
NODE_COLUMNS: Final = {
    "server_cpu_us": "Server CPU time per cycle (µs)",
    "evalsha": "Lua script calls per cycle",
    "published": "Pub/Sub messages published per cycle",
    "net_out_bytes": "Bytes sent by the node per cycle",
}
CLUSTER_NODES: Final = 3
BEGIN_MARKER: Final = "<!-- report: python -m benchmarks page -->"
END_MARKER: Final = "<!-- end of report -->"
THRESHOLD_LABELS: Final = {
    **COLUMNS,
    "client_cpu_us": "Client CPU per cycle",
    "cycle_ms": "Cycle time",
    "handoff_median_ms": "Hand-off latency",
}


def format_number(value: float) -> str:
    """Format `value` with three significant digits, or as an integer from 100 upward."""
    if value >= 100 or value == int(value):
        return f"{value:.0f}"
    return f"{value:.3g}"


def format_table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Format a Markdown table."""
    lines = [header, ["---"] * len(header), *rows]
    return "\n".join(f"| {' | '.join(cells)} |" for cells in lines)


def render_overview(results: BenchmarkResults) -> str:
    """Render a table of median values with one row per library."""
    header = ("Library", *(heading for _, _, heading in OVERVIEW_COLUMNS))
    return format_table(header, _format_overview_rows(results))


def get_measured_libraries(results: BenchmarkResults) -> list[str]:
    """Return the libraries that have at least one value in the overview table."""
    return [
        client
        for client in LIBRARIES
        if any(
            get_summary(results, scenario, client, metric)
            for scenario, metric, _ in OVERVIEW_COLUMNS
        )
    ]


def get_summary(
    results: BenchmarkResults, scenario: str, client: str, metric: str
) -> MetricSummary | None:
    """Return a metric's summary for `client`, or else for its variant with a larger pool."""
    variant = LARGE_POOL_VARIANTS.get(client, client)
    return results.summarize(scenario, client, metric) or results.summarize(
        scenario, variant, metric
    )


def get_library_label(client: str) -> str:
    """Return the library's name, without any suffix such as ", on uvloop"."""
    return CLIENTS[client].label.partition(",")[0]


def _format_overview_rows(results: BenchmarkResults) -> Iterator[Sequence[str]]:
    for client in get_measured_libraries(results):
        summaries = (
            get_summary(results, scenario, client, metric)
            for scenario, metric, _ in OVERVIEW_COLUMNS
        )
        yield (
            get_library_label(client),
            *(format_number(summary.median) if summary else "" for summary in summaries),
        )


def render_report(results: BenchmarkResults) -> str:
    """Render the full report, including the thresholds."""
    parts = [*results.notes, _render_environment(results), *render_thresholds(results)]
    for scenario in results.iter_scenarios():
        parts += [f"### {_format_title(results, scenario)}", *_render_scenario(results, scenario)]
    return "\n\n".join(parts)


def render_docs_section(results: BenchmarkResults) -> str:
    """Render the overview table, followed by the details in collapsed sections."""
    sections = (
        _render_details(_format_title(results, scenario), _render_scenario(results, scenario))
        for scenario in results.iter_scenarios()
    )
    details = _render_details(
        "Full results and test environment", [_render_environment(results), *sections]
    )
    return "\n\n".join([*results.notes, render_overview(results), details])


def _render_details(title: str, parts: Iterable[str]) -> str:
    body = "\n\n".join(parts)
    return f'<details markdown="1"><summary>{title}</summary>\n\n{body}\n\n</details>'


def _format_title(results: BenchmarkResults, scenario: str) -> str:
    title = results.parameters["scenarios"][scenario]["title"]
    return f'{title[:1].upper()}{title[1:]} (scenario "{scenario}")'


def update_page(page: Path, results: BenchmarkResults) -> None:
    """Replace the text between the report markers in `page`."""
    report = render_docs_section(results)
    page.write_text(replace_section(page.read_text(), BEGIN_MARKER, END_MARKER, report))


def replace_section(text: str, begin: str, end: str, body: str) -> str:
    """Return `text` with `body` between the two markers. Raises `ValueError` if one is missing."""
    return f"{text[: text.index(begin)]}{begin}\n\n{body}\n\n{text[text.index(end) :]}"


def _render_environment(results: BenchmarkResults) -> str:
    environment, machine = results.environment, results.environment["machine"]
    packages = ", ".join(f"{name} {version}" for name, version in environment["packages"].items())
    hardware = "{cpu}, {cores} cores, {kernel}".format_map(machine)
    rounds = results.parameters["rounds"]
    return "\n".join(
        [
            f"* Machine: {hardware}",
            f"* Python: {environment['python']}",
            f"* Packages: {packages}"
            + (f", node {environment['node']}" if environment["node"] else ""),
            f"* Server: {environment['server']}",
            *_render_excluded_peers(environment.get("excluded", {})),
            f"* Rounds: {rounds}",
            f"* Date: {environment['date']}",
            f"* Commit: {environment['commit']}",
        ]
    )


def _render_excluded_peers(reasons: Mapping[str, str]) -> Iterator[str]:
    if reasons:
        yield "* These Redlock libraries were evaluated but left out of the tables:"
        yield from (f"    * `{name}` {reason}." for name, reason in reasons.items())


def render_thresholds(results: BenchmarkResults) -> Iterator[str]:
    """Yield a heading and a table of thresholds, if the measured scenarios have any."""
    evaluations = evaluate_thresholds(results, THRESHOLDS)
    if evaluations:
        yield "### Thresholds"
        header = ("Scenario", "Metric", "Median", "Range", "Limit", "Status", "Target", "Status")
        yield format_table(
            header, (_format_threshold_cells(evaluation) for evaluation in evaluations)
        )


def _format_threshold_cells(evaluation: ThresholdResult) -> Sequence[str]:
    threshold, summary = evaluation.threshold, evaluation.summary
    sign = "≥" if threshold.at_least else "≤"
    bounds = [
        "" if bound is None else f"{sign} {format_number(bound)}"
        for bound in (threshold.limit, threshold.target)
    ]
    subject = THRESHOLD_LABELS.get(threshold.metric, threshold.metric)
    if threshold.client != "aiodlock":
        subject = f"{subject}, {CLIENTS[threshold.client].label.removeprefix('aiodlock, ')}"
    if threshold.reference_clients:
        suffix = f" in {threshold.reference_scenario}" if threshold.reference_scenario else ""
        subject = f"{subject}, relative to {_format_reference(threshold.reference_clients)}{suffix}"
    median = format_number(summary.median) if summary else "-"
    return (
        threshold.scenario,
        subject,
        median,
        _format_range(summary),
        bounds[0],
        evaluation.limit_status,
        bounds[1],
        evaluation.target_status,
    )


def _format_reference(clients: Sequence[str]) -> str:
    if len(clients) > 1:
        return f"the best of {', '.join(clients)}"
    return CLIENTS[clients[0]].label


def _render_scenario(results: BenchmarkResults, scenario: str) -> Iterator[str]:
    """Yield a scenario's tables, followed by notes on failed and skipped clients."""
    clients = list(dict.fromkeys(run.client for run in results.runs if run.scenario == scenario))
    clients.sort(key=list(CLIENTS).index)
    measured = [client for client in clients if _get_metric_names(results, scenario, client)]
    columns = [
        metric
        for metric in COLUMNS
        if any(metric in _get_metric_names(results, scenario, client) for client in measured)
    ]
    if measured:
        headings = COLUMNS
        if scenario.startswith("leases"):
            headings = LEASE_COLUMNS
        elif scenario.startswith("fault"):
            headings = FAULT_COLUMNS
        header = ("Client", *(headings[column] for column in columns))
        yield format_table(
            header, (_format_client_cells(results, scenario, name, columns) for name in measured)
        )
    yield from _render_cluster_table(results, scenario, measured)
    notes = [*describe_failures(results, scenario), *_describe_skipped(results, scenario)]
    if notes:
        yield "\n".join(f"* {note}" for note in notes)


def _get_metric_names(results: BenchmarkResults, scenario: str, client: str) -> set[str]:
    runs = (run for run in results.runs if (run.scenario, run.client) == (scenario, client))
    return {metric for run in runs for metric in run.metrics}


def _format_client_cells(
    results: BenchmarkResults, scenario: str, client: str, columns: Sequence[str]
) -> Sequence[str]:
    summaries = (results.summarize(scenario, client, column) for column in columns)
    return (CLIENTS[client].label, *map(_format_median_and_range, summaries))


def _render_cluster_table(
    results: BenchmarkResults, scenario: str, clients: Sequence[str]
) -> Iterator[str]:
    """Yield a table of the cost per cycle on each cluster node, if the scenario has a cluster."""
    if any("node0_evalsha" in _get_metric_names(results, scenario, client) for client in clients):
        header = ("Client", "Redis Cluster node", *NODE_COLUMNS.values())
        yield (
            "The next table shows the load on each node of the cluster. Node 1 stores all keys of "
            "the lock, and therefore runs every lock operation."
        )
        yield format_table(header, _format_node_cells(results, scenario, clients))


def _format_node_cells(
    results: BenchmarkResults, scenario: str, clients: Sequence[str]
) -> Iterator[Sequence[str]]:
    for client in clients:
        for node in range(CLUSTER_NODES):
            names = [f"node{node}_{metric}" for metric in NODE_COLUMNS]
            summaries = (results.summarize(scenario, client, name) for name in names)
            role = "stores the lock" if node == 0 else "does not store the lock"
            node_label = f"Node {node + 1} ({role})"
            yield (CLIENTS[client].label, node_label, *map(_format_median_and_range, summaries))


def describe_failures(results: BenchmarkResults, scenario: str) -> Iterator[str]:
    """Yield a note for each run that failed or recorded exceptions."""
    for run in results.runs:
        if run.scenario == scenario and run.failure:
            label = CLIENTS[run.client].label
            yield f'"{label}" has no result for round {run.round}. The error was "{run.failure}".'
        if run.scenario == scenario and run.errors:
            errors = ", ".join(
                f"raised {error_type} {count} times" for error_type, count in run.errors.items()
            )
            yield f"In round {run.round}, {CLIENTS[run.client].label} {errors}."


def _describe_skipped(results: BenchmarkResults, scenario: str) -> Iterator[str]:
    for client, reason in results.skipped.get(scenario, {}).items():
        yield f"{CLIENTS[client].label}: not measured ({reason})"


def _format_median_and_range(summary: MetricSummary | None) -> str:
    if summary is None:
        return ""
    median, low, high = map(format_number, (summary.median, summary.low, summary.high))
    return median if low == high else f"{median} (min {low}, max {high})"


def _format_range(summary: MetricSummary | None) -> str:
    return f"{format_number(summary.low)} to {format_number(summary.high)}" if summary else "-"
