"""One simulation, from its seed to its verdict."""

from __future__ import annotations

import gc
import random
import traceback
import warnings
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from types import MappingProxyType
from typing import Any

from tests.simulation.quorum_course import QuorumSimulation
from tests.simulation.scenario import Simulation
from tests.simulation.scheduler import MAX_CLOCK_DRIFT, LivelockError
from tests.simulation.shared_locks import SharedLockSimulation
from tests.simulation.virtual import deterministic_environment


@dataclass
class SimulationResult:
    seed: int
    violations: list[str]
    digest: str
    turns: int
    virtual_s: float
    counts: Counter[str]
    injected: Counter[str]
    hits: Counter[str]
    trace: list[str] = field(default_factory=list)


def simulate(
    seed: int,
    *,
    trace: bool = False,  # The verdict brings the whole history.
    rate_share: float = MAX_CLOCK_DRIFT,  # How far the rate of a clock may be off.
    faults: Sequence[str] | None = None,  # Of these, in place of the seed's own choice.
    stops_early: bool = False,  # The first breach is enough.
    is_quorum: bool = False,
    is_shared: bool = False,
    restarts_early: bool = False,  # A node that lost its keys comes back at once, which it must not.
    options: Mapping[str, Any] = MappingProxyType({}),  # In place of what the seed draws.
) -> SimulationResult:
    """The verdict on one seed, from which all chance is drawn; the same in every process."""
    with deterministic_environment(seed) as unraisable:
        rng = random.Random(f"setting {seed}")
        simulation_class = (
            QuorumSimulation if is_quorum else SharedLockSimulation if is_shared else Simulation
        )
        config = simulation_class.create_config(rng, rate_share=rate_share, faults=faults)
        config = replace(
            config, options=replace(config.options, **options), restarts_early=restarts_early
        )
        simulation = simulation_class(seed, config, rng)
        simulation.stops_early = stops_early
        try:
            simulation.run()
        except LivelockError as error:
            simulation.scheduler.report_violation("end", str(error))
        except Exception:  # Of the world, or of a rule put out; a task's comes out elsewhere.
            simulation.scheduler.report_violation("error", traceback.format_exc(limit=-3))
        simulation.check_garbage(unraisable)
        history, injector = simulation.history, simulation.injector
        result = SimulationResult(
            *(seed, history.violations, history.digest(), simulation.scheduler.turns),
            *(simulation.scheduler.now, history.counts, injector.injected, injector.hits),
            [str(event) for event in history.events] if trace else [],
        )
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", RuntimeWarning)  # Of what killed hosts never began.
            if simulation.close():
                del simulation
                gc.collect()
    return result
