"""Formats the result of a chaos run."""

from __future__ import annotations

from tests.chaos.runner import PlanResult

MAX_PROBLEMS_SHOWN = 12


def format_report(result: PlanResult) -> str:
    """Return the summary statistics, a table of faults and the list of problems."""
    check = result.check
    summary = (
        f"{result.seconds:.1f} s, {check.grants} grants; "
        f"overlaps {check.overlaps_allowed} allowed (longest {check.longest_overlap_s:.2f} s), "
        f"{check.overlaps_forbidden} forbidden; longest gap {check.longest_gap_s:.2f} s, "
        f"longest wait after the faults {check.longest_wait_s:.2f} s, "
        f"longest notification delay {check.max_notification_delay_s:.3f} s"
    )
    state = check.resource
    refused = sum(n for label, n in state.outcomes.items() if label.endswith("refused"))
    resource = (
        f"{refused} refused, {state.lost_updates} updates lost "
        f"(with write-only checks: {state.loose_lost_updates})"
    )
    lines = [
        f"\n{result.plan.name}: {summary}",
        f"  fenced counter: {resource}",
        "  " + ", ".join(f"{label} {n}" for label, n in sorted(check.outcomes.items())),
    ]
    if result.fault_stats:
        headers = ("injected", "hit holder", "hit waiter", "leases lost")
        lines.append(f"  {'fault':28}" + "".join(f" {header:>11}" for header in headers))
    for count in result.fault_stats:
        columns = (count.injected, count.hit_holder, count.hit_waiter, count.losses)
        lines.append(f"  {count.fault_type.name:28}" + "".join(f" {n:11}" for n in columns))
    problems = result.problems
    lines += [f"  FAILED: {problem}" for problem in problems[:MAX_PROBLEMS_SHOWN]]
    if len(problems) > MAX_PROBLEMS_SHOWN:
        lines.append(f"  ... {len(problems) - MAX_PROBLEMS_SHOWN} more")
    return "\n".join(lines)
