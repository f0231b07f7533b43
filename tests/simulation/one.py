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
from tests.simulation.scheduler import RATE_SHARE, Endless
from tests.simulation.shared_locks import SharedSimulation
from tests.simulation.virtual import under_seed


@dataclass
class Verdict:
    seed: int
    breaches: list[str]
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
    rate_share: float = RATE_SHARE,  # How far the rate of a clock may be off.
    faults: Sequence[str] | None = None,  # Of these, in place of the seed's own choice.
    stops_early: bool = False,  # The first breach is enough.
    is_quorum: bool = False,
    is_shared: bool = False,
    is_hasty: bool = False,  # A node that lost its keys comes back at once, which it must not.
    options: Mapping[str, Any] = MappingProxyType({}),  # In place of what the seed draws.
) -> Verdict:
    """The verdict on one seed, from which all chance is drawn; the same in every process."""
    with under_seed(seed) as ignored:
        chance = random.Random(f"setting {seed}")
        world = QuorumSimulation if is_quorum else SharedSimulation if is_shared else Simulation
        setting = world.setting_of(chance, rate_share=rate_share, faults=faults)
        setting = replace(setting, options=replace(setting.options, **options), is_hasty=is_hasty)
        simulation = world(seed, setting, chance)
        simulation.stops_early = stops_early
        try:
            simulation.run()
        except Endless as error:
            simulation.world.breach("end", str(error))
        except Exception:  # Of the world, or of a rule put out; a task's comes out elsewhere.
            simulation.world.breach("error", traceback.format_exc(limit=-3))
        simulation.check_garbage(ignored)
        history, chaos = simulation.history, simulation.chaos
        verdict = Verdict(
            *(seed, history.breaches, history.digest(), simulation.world.turns),
            *(simulation.world.now, history.counts, chaos.injected, chaos.hits),
            [str(event) for event in history.events] if trace else [],
        )
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", RuntimeWarning)  # Of what killed hosts never began.
            if simulation.leave():
                del simulation
                gc.collect()
    return verdict
