"""Draws the order of the faults, and the outage that overlaps each of them."""

from dataclasses import dataclass

OUTAGES = ["kill", "pause", "partition"]
# A run of this length has two rounds of faults, with a healthy period between them.
TWO_ROUNDS_SECONDS = 60 * 60


@dataclass
class Step:
    action: str
    """The name of a method of `Faults`."""
    arguments: list
    round: int = 0
    due: float = 0
    """Seconds after the start of the run. A step begins later if the previous one has not ended."""
    began: float | None = None
    ended: float | None = None

    def __str__(self):
        return self.action.replace("_", " ")


def draw_round(rng, number, doubles_shards):
    actions = ["backup", "flipped_bits", "lost_disk", "dead_node", "join", "leave"]
    outages = rng.sample(2 * OUTAGES, len(actions))
    *others, join, leave = (Step(action, [outage], number) for action, outage in zip(actions, outages))
    others += [Step("overlapping_outages", rng.sample(OUTAGES, 2), number), Step("zone_partition", [], number)]
    # A leave follows the join, so that the other faults meet five nodes.
    groups = [[join, leave], *([step] for step in others)]
    rng.shuffle(groups)
    # This restarts every node, so it must precede the healthy period from which slow leaks are measured.
    if doubles_shards and number == 0:
        groups.insert(len(groups) // 2, [Step("double_shards", [rng.choice(OUTAGES)], number)])
    return [step for group in groups for step in group]


def final_healthy_seconds(seconds):
    """Returns how long the load of a run must continue after the last fault."""
    return 0.3 * seconds if seconds >= TWO_ROUNDS_SECONDS else 0


def draw_schedule(rng, seconds, doubles_shards):
    if seconds >= TWO_ROUNDS_SECONDS:
        periods = [(0.08, 0.30), (0.44, 0.64)]
    else:
        periods = [(0.05, 0.70)]
    schedule = []
    for number, (start, end) in enumerate(periods):
        steps = draw_round(rng, number, doubles_shards)
        for at, step in enumerate(steps):
            step.due = seconds * (start + (end - start) * at / len(steps))
        schedule += steps
    return schedule
