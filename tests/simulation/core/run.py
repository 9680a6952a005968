"""Run the Raft simulation for one seed and report the result."""

from tests.simulation import Outcome
from tests.simulation.core.liveness import require_liveness
from tests.simulation.core.plan import draw_plan
from tests.simulation.core.slow_links import require_steady_cluster
from tests.simulation.core.stale_disks import ALWAYS_ENFORCED
from tests.simulation.core.violation import Violation
from tests.simulation.core.world import World

# A run is extended, up to EXTENSIONS_MAX times, until it reaches these minimums.
COMMANDS_MIN = 30
FAULTS_MIN = 3
LEADER_CHANGES_MIN = 1
EXTENSIONS_MAX = 6


def run_seed(seed: int, *, traced: bool = False) -> Outcome:
    """Simulate one seed. An invariant violation is reported in the returned outcome rather than raised."""
    world = World(draw_plan(seed), traced=traced)
    failure = None
    try:
        verdict = run_world(world)
    except Violation as violation:
        verdict = violation.invariant
        failure = violation.text
        if world.stale_disks.admitted_verdict and verdict not in ALWAYS_ENFORCED:
            verdict = world.stale_disks.admitted_verdict
            failure = None
    except Exception as error:
        where = _last_line(error)
        if world.stale_disks.admitted_verdict:
            verdict = world.stale_disks.admitted_verdict
        elif "casty" not in where.split("/"):
            raise  # a bug in the simulator, not in the library
        else:
            verdict = f"the core raises {type(error).__name__}"
            failure = f"{error} (in {where})"
    if world.trace is not None and failure is not None:
        world.trace.world(f"VIOLATION {verdict}: {failure}")
    world.counters.add("events", world.stepped)
    return Outcome(
        verdict,
        failure,
        world.schedule.now,
        world.counters.counts,
        world.trace.lines if world.trace is not None else [],
        _is_below_floor(world),
        frozenset(world.checker.situations),
    )


def _last_line(error: Exception) -> str:
    """Return the file and line at which `error` was raised, keeping the last three parts of the path."""
    place = error.__traceback__
    while place is not None and place.tb_next is not None:
        place = place.tb_next
    assert place is not None
    parts = place.tb_frame.f_code.co_filename.split("/")
    return "/".join(parts[-3:]) + f":{place.tb_lineno}"


def _is_below_floor(world: World) -> bool:
    """Return whether the run has had too few commits, faults or leader changes to be a meaningful test."""
    counters = world.counters
    return (
        counters["commands committed"] < COMMANDS_MIN
        or counters["faults"] < FAULTS_MIN
        or counters["leader changes"] < LEADER_CHANGES_MIN
    )


def run_world(world: World) -> str:
    """Inject faults for the planned duration, heal them, and return the verdict of the liveness checks."""
    if world.plan.bandwidth:
        require_steady_cluster(world)
    world.begin()
    world.schedule.run(world.schedule.now + world.plan.duration)
    for _ in range(EXTENSIONS_MAX):
        if not _is_below_floor(world):
            break
        _extend(world)
    world.heal()
    return require_liveness(world)


def _extend(world: World) -> None:
    """Extend a run that has done too little: pause the faults so that it can commit, and then resume them."""
    election = world.plan.options.election_ms
    world.pause_faults()
    world.schedule.run(world.schedule.now + 20 * election)
    if world.counters["leader changes"] < LEADER_CHANGES_MIN:
        world.nemesis.depose()
    world.nemesis.start()
    world.schedule.run(world.schedule.now + world.plan.duration // 4)
