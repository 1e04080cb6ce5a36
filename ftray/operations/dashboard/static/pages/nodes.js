import { list, one, source } from "../api.js";
import { h } from "../dom.js";
import { address, bytes, number, pairs, percent, resources, words } from "../format.js";
import { badge, card, facts, heading, idLink, meter, missing, notice, shortId } from "../parts.js";
import { utilization, utilizationSource } from "../plot.js";
import { href, store } from "../store.js";
import { clamped, column, idColumn, table } from "../table.js";
import { relatedFaults } from "./faults.js";
import { workerLogs } from "./logs.js";

const state = (row) => row.gcs_state ?? row.state;

export default {
  title: "Nodes",
  sources: () => ({ heads: source("api/heads"), nodes: list("nodes"), samples: source("api/utilization", { window_s: 1 }) }),
  view: ({ heads, nodes, samples }) => [
    heading("Heads and nodes", "Heads replicate the cluster’s state, and nodes run its work."),
    heads?.problem && notice("bad", `The cluster has no leader: ${heads.problem}. Start the heads that are away, each with its directory.`),
    headTable(heads, nodes?.rows ?? []),
    nodeTable(nodes, samples?.latest ?? {}),
  ],
  detail: {
    sources: () => ({
      node: one("nodes", store.id),
      workers: list("workers", { node_id: store.id }),
      faults: source("api/incidents", { node_id: store.id, limit: 5 }),
      samples: utilizationSource(store.id),
    }),
    view: ({ node, workers, faults, samples }) => missing(node, "node", store.id) ?? [
      heading(`${node.row.is_head_node ? "Head" : "Node"} ${shortId("nodes", node.row.node_id)}`, node.row.hostname, badge(state(node.row))),
      node.row.reason && notice(node.row.state === "DEAD" ? "bad" : "warn", node.row.reason),
      card("Details", facts({
        Id: h("code", node.row.node_id),
        Address: address(node.row.endpoint),
        Process: node.row.pid,
        Resources: resources(node.row.resources_total),
        Labels: pairs(node.row.labels),
        "See also": ["tasks", "stream", "actors", "logs"].map((page) => h("a.spaced", { href: href(page, "", { node_id: node.row.node_id }) }, words(page))),
      })),
      utilization(samples, faults?.incidents, node.row.state === "DEAD"),
      node.row.state !== "DEAD" && workerTable(workers),
      relatedFaults(faults),
    ],
  },
};

function headTable(heads, nodes) {
  const nodeOf = (head) => nodes.find((node) => node.endpoint === head.endpoint && node.state !== "DEAD")?.node_id;
  return table({
    title: "Heads",
    data: heads && { rows: [...heads.heads, ...heads.waiting.map((each) => ({ ...each, role: "waiting", why: "add it with ftray heads add" }))] },
    key: (row) => row.endpoint,
    none: ["No head answers", "Start the heads, each with its directory."],
    columns: [
      column("Address", (row) => address(row.endpoint)),
      column("Role", "role", (role) => badge(role)),
      column("Term", "term", number, "number minor"),
      column("Log index", "last_index", number, "number minor"),
      column("Lag", "lag", number, "number"),
      idColumn("Node", "nodes", nodeOf),
      column("Note", (row) => row.why ?? (row.disk_full ? "its disk is full" : row.voter ? "" : "it has no vote yet"), clamped, "text"),
    ],
  });
}

function nodeTable(nodes, latest) {
  const usage = (label, used, total, format, classes) => column(label,
    (row) => latest[row.node_id] && used(latest[row.node_id]),
    (value, row) => value != null && meter(value, total(latest[row.node_id]), format), classes);
  return table({
    title: "Nodes",
    data: nodes && { ...nodes, rows: nodes.rows.toSorted((a, b) => (a.state === "DEAD") - (b.state === "DEAD")) },
    key: (row) => row.node_id,
    none: ["No nodes", "Add one with `ftray start --address HOST:PORT`."],
    columns: [
      column("Node", "node_id", (id, row) => [idLink("nodes", id), row.is_head_node && h("span.quiet.small", " head")]),
      column("State", state, (value) => badge(value)),
      column("Host", (row) => `${row.hostname} ${address(row.endpoint)}`, (_, row) => [row.hostname, h("div.quiet.small", address(row.endpoint))], "minor"),
      usage("CPUs", (sample) => sample.resources_used.CPU ?? 0, (sample) => sample.resources_total.CPU, number),
      column("Load", (row) => latest[row.node_id]?.cpu_percent, (value) => value != null && percent(value), "number minor"),
      usage("Memory", (sample) => sample.memory_used_bytes, (sample) => sample.memory_total_bytes, bytes, "minor"),
      usage("Object store", (sample) => sample.store_used_bytes, (sample) => sample.store_total_bytes, bytes, "minor"),
      Object.values(latest).some((sample) => sample.gpu_percent != null)
        && column("GPU load", (row) => latest[row.node_id]?.gpu_percent, (value) => value != null && percent(value), "number minor"),
      column("Note", "reason", clamped, "text minor"),
    ].filter(Boolean),
  });
}

function workerTable(workers) {
  return table({
    title: "Processes",
    data: workers,
    key: (row) => row.worker_id,
    none: ["No workers or drivers", "The node starts workers when it gets tasks."],
    columns: [
      column("Process", "pid", String),
      column("Type", "worker_type", words, "minor"),
      column("State", (row) => (row.is_alive ? row.state || "ALIVE" : "DEAD"), (value) => badge(value, words(value), value === "BUSY" ? "busy" : "idle")),
      column("Activity", (row) => row.running || row.exit_detail, clamped, "text"),
      idColumn("Job", "jobs", "job_id"),
      idColumn("Actor", "actors", "actor_id"),
      column("Logs", "pid", (pid, row) => row.worker_type === "WORKER" && workerLogs(row.node_id, pid)),
    ],
  });
}
