// Rewrites the page's API responses to simulate a cluster of 100 nodes, ten of which are down.

const names = Array.from({ length: 100 }, (_, at) => `n${at + 1}`);
const down = names.filter((_, at) => at % 10 === 9);
const inflate = {
  "v1/status"(status) {
    status.cluster.epoch += 1;
    const condition = { kind: "node_down", severity: "warning", command: null };
    status.health.conditions = down.map((node) => ({ ...condition, node, message: `${node} is down` }));
    status.nodes = names.map((name) => ({
      ...status.nodes[0],
      name,
      owned: 0.01,
      ...(down.includes(name)
        ? { state: "down", version: "", hints_owed: 630 }
        : { hints_held: 70, hints_for: Object.fromEntries(down.map((owner) => [owner, 7])) }),
    }));
  },
  "v1/ring"(ring) {
    ring.epoch += 1;
    ring.nodes = names.map((name) => ({ ...ring.nodes[0], name }));
    for (const one of ring.partitions)
      one.replicas = [0, 33, 67].map((step) => names[(one.partition * 7 + step) % 100]);
  },
  "v1/load"(load) {
    load.nodes = Object.fromEntries(names.map((name, at) => [name, down.includes(name) ? null : at]));
  },
  "v1/repair"(report) {
    report.converged = false;
    report.pairs = names.flatMap((node, at) =>
      [33, 67].map((step) => ({ ...report.pairs[0], node, peer: names[(at + step) % 100], equal: at > 2 })),
    );
  },
};
const realFetch = window.fetch;
window.fetch = async (path, options) => {
  const response = await realFetch(path, options);
  if (!inflate[path] || !response.ok) return response;
  const json = await response.json();
  inflate[path](json);
  return Response.json(json);
};
