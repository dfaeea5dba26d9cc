"""Writes summary.md and its plots."""

import hashlib
import subprocess
import time
from collections import Counter
from itertools import pairwise

import bulk
from plot import plot
from resources import RESOURCES

VERDICTS = {True: "passed", False: "**FAILED**", None: "does not apply"}


def table(header, rows):
    def cell(value):
        return " ".join(str(value).replace("|", "/").split())

    return "\n".join(f"| {' | '.join(map(cell, line))} |" for line in [header, ["---"] * len(header), *rows])


def clock(seconds):
    return f"{int(seconds) // 60}:{int(seconds) % 60:02}"


def describe_binary(path):
    version = subprocess.run([path, "--version"], capture_output=True, text=True).stdout.strip()
    return f"`{version}`, SHA-256 `{hashlib.sha256(path.read_bytes()).hexdigest()}`"


def overview(run):
    options = run.options
    rows = [["Binary", describe_binary(options.quorate)]]
    rows += [["Upgraded from", describe_binary(options.old) if options.old else "no upgrade was requested"]]
    rows += [["Seed", options.seed]]
    rows += [["Duration", f"{clock(time.time() - run.began)}, for `--minutes {options.minutes:g}`"]]
    rows += [["Cluster", "five nodes in three zones on one machine, with RocksDB and 512 MiB of `memory` per shard"]]
    rows += [["Shards", f"{options.shards}, then {2 * options.shards} after a rolling restart" if options.shards else 1]]
    megabytes = run.bulk.records * bulk.VALUE_BYTES / 1e6
    rows += [["Bulk data", f"{run.bulk.records:,} records of {bulk.VALUE_BYTES:,} bytes ({megabytes:,.0f} MB)"]]
    if run.live_keys is not None:
        used = sum(len(writer.keys) for writer in run.load.writers)
        rows += [["Other data", f"{run.live_keys:,} live keys at the end, of {used:,} that were used"]]
    if run.load_ended:
        rows += [["Final healthy period", clock(run.load_ended - run.faults_ended)]]
    return table(["Run", ""], rows + [["Node that no fault kills", run.faults.survivor]])


def faults(run):
    rows = [
        [clock(it.began - run.began), clock(it.ended - run.began) if it.ended else "never", it.kind, " ".join(it.nodes)]
        + [it.evidence or "**none**"]
        for it in run.faults.events
    ]
    rows += [["", "", step, "", "**not injected**"] for step in run.schedule if not step.began]
    return table(["Start", "End", "Event", "Nodes", "Evidence"], rows)


def operations(run):
    counts = run.load.counts()
    rows = [
        [bucket, name, *(f"{counts[bucket, name, it]:,}" for it in ("ok", "failed", "unknown", "retried"))]
        for bucket, name in sorted({kind[:2] for kind in counts})
    ]
    for _, results in run.bulk.runs:
        rows += [[bulk.BUCKET, "get or put", f"{results['ops']:,}", f"{sum(results['errors'].values()):,}", "", ""]]
    return table(["Bucket", "Operation", "Succeeded", "Failed", "Unknown outcome", "Retried"], rows)


def throughput(run):
    lines = {"succeeded": [], "failed or unknown": [], "bulk succeeded": [], "bulk failed": []}
    for (start, before), (end, after) in pairwise(run.sampler.operations):
        outcomes = Counter()
        for (_, name, outcome), count in (after - before).items():
            outcomes[outcome] += count if name != "feed change" else 0
        lines["succeeded"].append((end, outcomes["ok"] / (end - start)))
        lines["failed or unknown"].append((end, (outcomes["failed"] + outcomes["unknown"]) / (end - start)))
    series = [it | {"at": began + it["at"]} for began, results in run.bulk.runs for it in results["series"]]
    size = round(run.sampler.interval)
    for chunk in (series[at : at + size] for at in range(0, len(series), size)):
        end, seconds = chunk[-1]["at"], sum(it["seconds"] for it in chunk)
        lines["bulk succeeded"].append((end, sum(it["ops_per_second"] * it["seconds"] for it in chunk) / seconds))
        lines["bulk failed"].append((end, sum(it["errors"] for it in chunk) / seconds))
    return lines


def plots(run):
    def minute(at):
        return (at - run.began) / 60

    now = time.time()
    shaded = [(minute(step.began), minute(step.ended or now)) for step in run.schedule if step.began]
    figures = [(it.file_name, it.name + (it.unit and f" ({it.unit})"), run.sampler.series[it]) for it in RESOURCES]
    links = []
    for name, title, lines in [*figures, ("operations", "Operations per second", throughput(run))]:
        lines = {label: [(minute(at), value) for at, value in points] for label, points in lines.items()}
        (run.options.out / f"{name}.svg").write_text(plot(title, lines, shaded, minute(run.load_ended or now)))
        links.append(f"![{title}]({name}.svg)")
    return "\n\n".join(links)


def write_summary(run, verdicts, passed):
    exemptions = [[kind.capitalize(), len(writes)] for kind, writes in run.findings.exemptions.items()]
    sections = [
        f"# Endurance run: {'passed' if passed else 'FAILED'}",
        overview(run),
        "## Checks",
        table(["Check", "Result", "Evidence"], [[name, VERDICTS[it[0]], it[1]] for name, it in verdicts.items()]),
        "## Exemptions",
        table(["Documented exception that the recorded retries match", "Writes"], exemptions),
        "## Faults",
        faults(run),
        "## Operations",
        operations(run),
        "## Plots",
        plots(run),
    ]
    (run.options.out / "summary.md").write_text("\n\n".join(sections) + "\n")
    run.sampler.save(run.options.out / "samples.csv", run.began)
