"""The verdicts on a run. Each check returns whether it has passed, or None if it does not apply, and its evidence."""

import hashlib
import json
import random
import time
from functools import partial
from itertools import pairwise
from operator import itemgetter

import bulk
from checker import INVENTED, LOST, RETURNED
from cluster import GC_SECONDS, REPLICAS, TOMBSTONE_AGE, Cluster, eventually
from load import FEED_WRONG, INDEX_WRONG
from resources import DISK_SPACE, RESOURCES, TOMBSTONES, mean_during
from schedule import TWO_ROUNDS_SECONDS

OPERATIONS_MIN_PER_MINUTE = 2
GC_RUN_SECONDS = 25 * 60
GC_SAMPLE = 300
NEEDS_TWO_ROUNDS = f"needs a run of {TWO_ROUNDS_SECONDS // 60} minutes"


def checks_of(run):
    judged_by_means = [it for it in RESOURCES if it not in (DISK_SPACE, TOMBSTONES)]
    return {
        "Every scheduled fault was injected": partial(faults_injected, run),
        "Every kind of operation succeeded often enough": partial(enough_operations, run),
        "No node exited by itself or panicked": partial(no_crashes, run),
        "No acknowledged write was lost": partial(no_violation, run, LOST),
        "No deleted, replaced or expired value returned": partial(no_violation, run, RETURNED),
        "No write was applied twice, or after it had failed": partial(no_violation, run, INVENTED),
        "Index queries were exact": partial(no_violation, run, INDEX_WRONG),
        "The feed never reverted a key, and its copy equals the bucket": partial(no_violation, run, FEED_WRONG),
        "The load generator found no anomaly in the bulk data": partial(bulk_data_intact, run),
        "All replicas are identical": partial(replicas_identical, run),
        "The last backup restores correctly into a new cluster": partial(backup_restores, run),
        "Tombstones are collected after the last fault": partial(tombstones_collected, run),
        **{f"Levels off: {it.name.lower()}": partial(levels_off, run, it) for it in judged_by_means},
        "Levels off: disk space": partial(disk_space_levels_off, run),
        "Levels off: tombstones": partial(tombstones_level_off, run),
    }


def faults_injected(run):
    missing = [str(step) for step in run.schedule if not step.ended]
    missing += [event.kind for event in run.faults.events if not event.evidence]
    return not missing, f"not injected: {', '.join(missing)}" if missing else f"{len(run.faults.events)} events"


def enough_operations(run):
    count, name = run.load.rarest_operation()
    required = OPERATIONS_MIN_PER_MINUTE * run.seconds / 60
    evidence = f"the rarest was {name}, with {count:,}; {required:.0f} are required"
    return count >= required and not run.load.crashes, "; ".join([*run.load.crashes, evidence])


def no_crashes(run):
    nodes = [f"n{number + 1}" for number in range(run.cluster.nodes_created)]
    problems = [f"{node} panicked" for node in nodes if "panicked" in run.cluster.log(node)]
    problems += [f"{node} is not running" for node in run.cluster.members if not run.cluster.process_status(node)]
    return not problems, ", ".join(problems) or f"{len(nodes)} nodes"


def no_violation(run, kind):
    count = len(run.findings.violations[kind])
    return count == 0, f"{count:,} keys are affected; see `findings.txt`" if count else "no key is affected"


def bulk_data_intact(run):
    anomalies = {name: run.bulk.total(itemgetter(name)) for name in ("lost", "stale", "duplicated", "resurrected")}
    puts = run.bulk.total(lambda results: results["latency_us"].get("put", {}).get("count", 0))
    is_verified = all(results["verified"] for _, results in run.bulk.runs)
    evidence = ", ".join(f"{count:,} {name}" for name, count in anomalies.items())
    passed = is_verified and not any(anomalies.values()) and puts >= run.seconds
    return passed, f"{evidence}; {puts:,} acknowledged puts"


def replicas_identical(run):
    run.cluster.retry("verify")
    return True, "`quorate verify` found no problem"


def contents(cluster, buckets):
    """Returns a digest of each key's values, and the time at which the first of them expires."""
    found = {}
    for bucket in buckets:
        for key, siblings in cluster.export(bucket):
            digest = hashlib.sha256(json.dumps(sorted(siblings, key=str), sort_keys=True).encode()).digest()
            found[bucket, key] = digest, min(it.get("expires_at_ms", float("inf")) for it in siblings) / 1000
    return found


def backup_restores(run):
    buckets = [bulk.BUCKET, *(writer.bucket for writer in run.load.writers)]
    run.faults.take_backup()
    original = contents(run.cluster, buckets)
    logs, work = run.options.out / "restored-logs", run.cluster.work / "restored"
    with Cluster(run.cluster.binary, size=1, logs=logs, work=work) as target:
        target.cli("restore", run.faults.backups[-1], "--timeout", "60s")
        restored = contents(target, buckets)
    # Values keep expiring between the two exports.
    expired = {key for key, (_, expiry) in [*original.items(), *restored.items()] if expiry < time.time() + 2}
    different = [key for key in (original.keys() | restored.keys()) - expired if original.get(key) != restored.get(key)]
    evidence = f"{len(restored):,} keys from a chain of {len(run.faults.backups)} backups; {len(different):,} differ"
    return not different, evidence + "".join(f", `{bucket}/{key}`" for bucket, key in different[:3])


def tombstones_collected(run):
    """Samples the tombstones that reached `tombstone_age` after the last fault."""
    if run.seconds < GC_RUN_SECONDS:
        return None, f"needs a run of {GC_RUN_SECONDS // 60} minutes"
    earliest, latest = run.faults_ended - TOMBSTONE_AGE, run.load_ended - TOMBSTONE_AGE - GC_SECONDS
    keys = run.load.deleted_keys(earliest, latest)
    keys = random.sample(keys, min(len(keys), GC_SAMPLE))
    late = [key for key in keys if has_record(run.cluster, key)]
    for key in late:
        eventually(f"`{key.bucket}/{key.name}` is collected", lambda: not has_record(run.cluster, key))
    evidence = f"{len(keys)} sampled tombstones are gone from all replicas, {len(late)} of them only after waiting"
    return bool(keys), evidence


def has_record(cluster, key):
    replicas = cluster.retry("explain", key.bucket, key.name)["replicas"]
    return any(replica["state"] != "absent" for replica in replicas)


def thirds_of_final_period(run):
    third = (run.load_ended - run.faults_ended) / 3
    return pairwise(run.faults_ended + third * number for number in range(4))


def tombstones_level_off(run):
    """Checks that the cluster ends with no more tombstones than its recent deletes and expiries account for."""
    if run.seconds < TWO_ROUNDS_SECONDS:
        return None, NEEDS_TWO_ROUNDS
    *_, period = thirds_of_final_period(run)
    held = sum(mean_during(run.sampler.series[TOMBSTONES][node], period) for node in run.cluster.members) / REPLICAS
    allowed = mean_during(run.sampler.emptied_keys, period)
    minutes = (TOMBSTONE_AGE + GC_SECONDS) // 60
    return held <= allowed, f"means: {held:,.0f} keys have one; {allowed:,.0f} were emptied within {minutes} minutes"


def disk_space_levels_off(run):
    """Checks that nothing accumulates that a compaction cannot remove, and that nodes remove the rest by themselves.

    The members and their shares change between the rounds, so the first check compares the totals. The second one uses
    the manual's advice to give a node twice the size of its data.
    """
    if run.seconds < TWO_ROUNDS_SECONDS:
        return None, NEEDS_TWO_ROUNDS
    *_, period = thirds_of_final_period(run)
    compacted = run.sampler.compacted_sizes()
    before, after = sum(run.sizes_between_rounds.values()), sum(compacted.values())
    used = {node: mean_during(run.sampler.series[DISK_SPACE][node], period) for node in compacted}
    is_level = after <= before * (1 + DISK_SPACE.growth) + DISK_SPACE.slack
    is_reclaimed = all(used[node] <= 2 * size + DISK_SPACE.slack for node, size in compacted.items())
    evidence = f"all nodes after compaction, in MiB: {before:,.0f} between the rounds → {after:,.0f} at the end"
    means = ", ".join(f"{node} {used[node]:,.0f} ({size:,.0f} compacted)" for node, size in compacted.items())
    return is_level and is_reclaimed, f"{evidence}; final means: {means}"


def levels_off(run, resource):
    """Compares the last third of the final healthy period with the third before it.

    The first third is left for caches to fill, and for garbage collection to catch up. To find a slower leak, the node
    that never restarts is also compared with its state in the healthy period between the two rounds of faults.
    """
    if run.seconds < TWO_ROUNDS_SECONDS:
        return None, NEEDS_TWO_ROUNDS
    _, earlier, later = thirds_of_final_period(run)
    results = [run.sampler.compare(resource, node, earlier, later) for node in run.cluster.members]
    evidence = f"means in {resource.unit}: " if resource.unit else "means: "
    evidence += ", ".join(text for _, text in results)
    start = max(step.ended for step in run.schedule if step.round == 0)
    end = min(step.began for step in run.schedule if step.round == 1)
    is_level, text = run.sampler.compare(resource, run.faults.survivor, ((start + end) / 2, end), later, tolerance=2)
    return is_level and all(is_level for is_level, _ in results), f"{evidence}; since the first healthy period: {text}"
