"""Run chaos plans against real Redis servers and print a report for each plan."""

from __future__ import annotations

import argparse
import asyncio
import random
import shutil
import sys
import tempfile
import traceback
from pathlib import Path

from tests.chaos.plans import PLANS, ChaosPlan
from tests.chaos.report import format_report
from tests.chaos.runner import run_plan

MIN_PLAN_DURATION_S = 3.0
"""Minimum duration of each plan, regardless of `--seconds`."""


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.chaos", description=__doc__)
    parser.add_argument(
        "--seconds",
        type=float,
        default=180.0,
        help="total duration of fault injection, divided among the plans",
    )
    parser.add_argument("--seed", type=int, default=random.randrange(1_000_000), help="random seed")
    parser.add_argument(
        "--plan",
        nargs="+",
        choices=PLANS,
        default=list(PLANS),
        metavar="NAME",
        help="plans to run: %(choices)s (default: all of them)",
    )
    args = parser.parse_args()
    print(f"seed {args.seed}", flush=True)
    seconds = max(MIN_PLAN_DURATION_S, args.seconds / len(args.plan))
    plans = [PLANS[name] for name in args.plan]
    failed = sum(not run_and_report(plan, args.seed, seconds) for plan in plans)
    print(f"\n{len(plans) - failed} plans passed, {failed} failed (seed {args.seed})")
    return failed


def run_and_report(plan: ChaosPlan, seed: int, seconds: float) -> bool:
    """Run a plan, print its report and return whether it passed. Keep the journals if not."""
    folder = Path(tempfile.mkdtemp(prefix=f"aiodlock-{plan.name}-"))
    passed = False
    try:
        result = asyncio.run(run_plan(plan, seed=seed, seconds=seconds, folder=folder))
        print(format_report(result), flush=True)
        passed = not result.problems
    except Exception:
        print(f"\n{plan.name}: FAILED:\n{traceback.format_exc()}", flush=True)
    finally:
        if passed:
            shutil.rmtree(folder)
        else:
            print(f"  the journals are in {folder}", flush=True)
    return passed


if __name__ == "__main__":
    sys.exit(main())
