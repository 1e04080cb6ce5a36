import { source } from "../api.js";
import { h } from "../dom.js";
import { clock, duration, number, resources, sum, words } from "../format.js";
import { absent, badge, empty, heading, notice, prose, tile } from "../parts.js";
import { clamped, column, idColumn, table } from "../table.js";

const TONES = { running: "good", idle: "idle", stopped: "idle", requested: "busy", joining: "busy" };
const stateBadge = (state) => badge(state, words(state), TONES[state] ?? "warn");
const retry = (seconds) => seconds > 0 && ` (next attempt in ${duration(seconds)})`;

export default {
  title: "Autoscaler",
  sources: () => ({ answer: source("api/autoscaler") }),
  view: ({ answer }) => (answer?.autoscaler ? report(answer.autoscaler) : [
    heading("Autoscaler", "Adds nodes when work waits, and removes idle ones."),
    h("div.card", absent(answer) ?? empty("This cluster has no autoscaler", "Start one with `ftray up cluster.toml --address auto`.")),
  ]),
};

function report(status) {
  return [
    heading("Autoscaler", `The cluster ${status.name}, with machines from the provider ${status.provider}.`, stateBadge(status.state)),
    status.error && notice("bad", prose(status.error), retry(status.backoff_s)),
    status.node_types.filter((type) => type.backoff_s > 0).map((type) =>
      notice("warn", `${type.name}: `, prose(type.backoff_reason), retry(type.backoff_s))),
    status.state !== "unknown" && [tiles(status), types(status), demand(status), machines(status), decisions(status)],
  ];
}

function tiles(status) {
  const total = (rows, field) => number(sum(rows.map((row) => row[field])));
  return h("div.tiles",
    tile("Machines", number(status.machines), status.max_nodes === null ? "limited by node type" : `of at most ${number(status.max_nodes)}`),
    tile("Launching", total(status.node_types, "launching"), `${number(status.totals.failed ?? 0)} failed under this leader`),
    tile("Running", total(status.node_types, "running"), `${total(status.node_types, "idle")} idle`),
    tile("Demand waiting", total(status.waiting, "count"), `${total(status.infeasible, "count")} infeasible`));
}

function types(status) {
  return table({
    title: "Node types",
    data: { rows: status.node_types },
    key: (row) => row.name,
    none: ["No node types"],
    columns: [
      column("Name", "name", clamped, "name"),
      column("Resources", (row) => resources(row.resources), clamped, "text minor"),
      column("Limits", "max_nodes", (most, row) => `${number(row.min_nodes)} to ${number(most)}`, "number"),
      column("Launching", "launching", number, "number"),
      column("Running", "running", number, "number"),
      column("Idle", "idle", number, "number minor"),
      column("Removing", "removing", number, "number minor"),
    ],
  });
}

function demand(status) {
  const rows = ["infeasible", "waiting"].flatMap((state) => status[state].map((row) => ({ ...row, state })));
  return table({
    title: "Demand",
    data: { rows: rows.map((row, index) => ({ ...row, index })) },
    key: (row) => row.index,
    none: ["Nothing waits for a node"],
    columns: [
      column("State", "state", (state) => badge(state, words(state), state === "waiting" ? "warn" : "bad")),
      column("Kind", (row) => words(row.kind), undefined, "minor"),
      column("Needs", "shape", clamped, "text"),
      column("Count", "count", number, "number"),
      column("Reason", "reason", clamped, "text"),
    ],
  });
}

function machines(status) {
  return table({
    title: "Machines",
    data: { rows: status.launches },
    key: (row) => row.launch_id,
    none: ["No machines", "They are launched when work waits for resources."],
    columns: [
      column("Machine", (row) => row.machine || row.launch_id, clamped, "name"),
      column("Node type", "node_type", clamped, "name minor"),
      column("State", "state", stateBadge),
      idColumn("Node", "nodes", "node_id"),
      column("Age", "age_s", duration, "number minor"),
      column("Reason", "reason", clamped, "text"),
    ],
  });
}

function decisions(status) {
  return table({
    title: "Decisions",
    data: { rows: status.decisions.map((row, index) => ({ ...row, index })).reverse() },
    key: (row) => row.index,
    none: ["No decisions yet", "The list starts again when another head becomes the leader."],
    columns: [column("Time", "time_s", (seconds) => clock(seconds * 1000)), column("Decision", "text", clamped, "text")],
  });
}
