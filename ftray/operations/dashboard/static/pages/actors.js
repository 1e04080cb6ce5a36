import { list, one, post, source } from "../api.js";
import { h } from "../dom.js";
import { bytes, number, resources } from "../format.js";
import { action, badge, card, choice, facts, heading, idLink, missing, notice, scope, shortId, stateLabel } from "../parts.js";
import { profiler } from "../profiler.js";
import { href, navigate, store } from "../store.js";
import { clamped, column, idColumn, table } from "../table.js";
import { workerLogs } from "./logs.js";
import { taskTable } from "./tasks.js";
import { cpuShare, usageCard, usageOf } from "./usage.js";

const STATES = ["ALIVE", "PENDING_CREATION", "RESTARTING", "PARKED", "DEAD"];
const reason = (actor) => actor.explanation || (actor.reason && (actor.state === "ALIVE" ? `Last restart: ${actor.reason}` : actor.reason));

export default {
  title: "Actors",
  sources() {
    const { state, job_id, node_id } = store.params;
    return { actors: list("actors", { state, job_id, node_id }), usage: source("api/usage", { kind: "actor", job_id, limit: 1000 }) };
  },
  view({ actors, usage }) {
    const states = [["", "All"], ...STATES.map((state) => [state, stateLabel(state)])];
    return [
      heading("Actors", "Stateful workers, with their restarts and the causes of their deaths.", scope("job_id", "node_id")),
      actorTable(actors, choice("State", store.params.state ?? "", states, (state) => navigate({ state })), usage),
    ];
  },
  detail: {
    sources: () => ({ actor: one("actors", store.id), calls: list("tasks", { actor_id: store.id }), usage: usageOf("actor", store.id) }),
    view: ({ actor, calls, usage }) => missing(actor, "actor", store.id) ?? [
      details(actor.row),
      usageCard(usage),
      profiler("actor", actor.row.actor_id, actor.row.state !== "DEAD" && Boolean(actor.row.worker_id)),
      taskTable(calls),
    ],
  },
};

/** With `usage`, the table has the CPU and memory of the largest actors. */
export function actorTable(data, controls, usage) {
  const processes = new Map(usage?.processes.map((row) => [row.actor_id, row]));
  const used = (key) => (row) => processes.get(row.actor_id)?.[key];
  const usageColumns = [column("CPU", used("cpu_percent"), cpuShare, "number minor"), column("Memory", used("private_memory_bytes"), bytes, "number minor")];
  return table({
    title: "Actors",
    data,
    controls,
    key: (row) => row.actor_id,
    none: ["No actors", "Actors appear here when a program calls `.remote()` on a class, unless a selection excludes them."],
    columns: [
      column("Actor", (row) => `${row.name} ${row.class_name}`.trim(), (_, row) => [
        h("a", { href: href("actors", row.actor_id) }, clamped(row.name || row.class_name)), row.name && h("span.quiet.small", clamped(row.class_name)),
      ], "name"),
      column("Id", "actor_id", (id) => h("a.id", { href: href("actors", id), title: id }, shortId("actors", id)), "minor"),
      column("State", "state", (state) => badge(state)),
      column("Restarts", "num_restarts", number, "number"),
      ...(usage ? usageColumns : []),
      idColumn("Node", "nodes", "node_id"),
      idColumn("Job", "jobs", "job_id"),
      column("Reason", reason, clamped, "text minor"),
    ],
  });
}

function details(actor) {
  const kill = action("Kill the actor", "Its process will be killed, and its state will be lost.",
    ({ restart }) => post(`api/v0/actors/${actor.actor_id}/kill`, { restart }), actor.max_restarts ? { restart: "Let it restart" } : {});
  return [
    heading(actor.name || actor.class_name, actor.name ? `Actor of the class ${actor.class_name}` : "Actor", badge(actor.state), actor.state !== "DEAD" && kill),
    actor.reason && notice(actor.state === "DEAD" || actor.state === "PARKED" ? "bad" : "warn", reason(actor)),
    actor.state === "PARKED" && notice("warn", "It cannot start from its saved state, which is kept. Remove the cause and run ",
      h("code", "ftray restart-actor"), ", which also takes new code. ", h("code", "ftray export-actor"), " writes the state to a file."),
    actor.load_error && card("Why it cannot start", h("pre.block", actor.load_error)),
    card("Details", facts({
      Id: h("code", actor.actor_id),
      Restarts: `${actor.num_restarts} of ${actor.max_restarts < 0 ? "unlimited" : actor.max_restarts}`,
      Lifetime: actor.is_detached ? "detached" : "ends with its owner",
      Namespace: actor.name && actor.ray_namespace,
      Job: idLink("jobs", actor.job_id),
      "Placement group": idLink("groups", actor.placement_group_id),
      Resources: resources(actor.required_resources),
      Node: idLink("nodes", actor.node_id),
      Process: actor.pid || null,
      Logs: workerLogs(actor.node_id, actor.pid),
    })),
  ];
}
