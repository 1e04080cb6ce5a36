import { withoutEscapes } from "../ansi.js";
import { get, list, one, post, summary } from "../api.js";
import { h } from "../dom.js";
import { clock, duration, elapsed, number, resources, words } from "../format.js";
import { action, badge, block, card, choice, facts, heading, idLink, missing, notice, progress, scope, stateLabel, tally } from "../parts.js";
import { profiler } from "../profiler.js";
import { href, navigate, store } from "../store.js";
import { clamped, column, idColumn, table } from "../table.js";
import { workerLogs } from "./logs.js";
import { usageCard, usageOf } from "./usage.js";

const STATES = ["RUNNING", "PENDING_ARGS_AVAIL", "PENDING_NODE_ASSIGNMENT", "SUBMITTED_TO_WORKER", "FINISHED", "FAILED", "CANCELLED"];
const NO_TASKS = ["No tasks", "Tasks appear here when a program calls `.remote()`."];

const hasEnded = (task) => ["FINISHED", "FAILED", "CANCELLED"].includes(task.state);
const runTime = (task) => (task.end_time_ms || !hasEnded(task) ? elapsed(task.start_time_ms, task.end_time_ms) : null);
export const error = (task) => withoutEscapes(task.error_message ?? "").trim().split("\n").at(-1) || task.exception_type || task.error_type;

export default {
  title: "Tasks",
  sources() {
    const { state, name, job_id, node_id, worker_pid } = store.params;
    return { progress: summary("tasks", job_id), tasks: list("tasks", { state, func_or_class_name: name, job_id, node_id, worker_pid }) };
  },
  view(data) {
    const states = [["", "All"], ...STATES.map((state) => [state, stateLabel(state)])];
    return [
      heading("Tasks", "Progress by function, and the latest tasks and actor calls.", scope("name", "job_id", "node_id", "worker_pid")),
      !store.params.name && !store.params.node_id && progressTable(data.progress, store.params.job_id),
      taskTable(data.tasks, choice("State", store.params.state ?? "", states, (state) => navigate({ state }))),
    ];
  },
  detail: {
    sources: () => ({ task: withAttempts(one("tasks", store.id)), usage: usageOf("task", store.id) }),
    view: ({ task, usage }) => missing(task, "task", store.id) ?? [
      details(task.row), attemptTable(task.attempts), usageCard(usage), profiler("task", task.row.task_id, task.row.state === "RUNNING"),
    ],
  },
};

function withAttempts(load) {
  return async () => {
    const task = await load();
    const { task_id, owner_node_id, attempt_number, state, type } = task.row ?? {};
    if (type === "ACTOR_CREATION_TASK" || !(attempt_number > 0 || state === "FAILED")) return task;
    return { ...task, attempts: (await get(`api/task_attempts/${task_id}`, { owner_node_id })).attempts };
  };
}

function attemptTable(attempts) {
  return attempts?.length > 0 && table({
    title: "Attempts",
    data: { rows: attempts },
    key: (row) => `${row.attempt_number} ${row.end_time_ms}`,
    columns: [
      column("Attempt", (row) => row.attempt_number + 1, number, "minor"),
      column("Outcome", "outcome", (outcome) => badge(outcome)),
      column("Started", "start_time_ms", clock, "minor"),
      column("Duration", (row) => elapsed(row.start_time_ms, row.end_time_ms), duration, "number minor"),
      column("Where", "node_id", (id, row) => [idLink("nodes", id), h("div.quiet.small", `process ${row.worker_pid}`), h("div.small", workerLogs(id, row.worker_pid))]),
      column("Reason", "reason", clamped, "text"),
    ],
  });
}

/** Unfinished functions come first, then those with failures, then those that have taken longest. */
export function byAttention(a, b) {
  const rank = (each) => (each.running + each.pending > 0 ? 2 : Math.sign(each.failed));
  return rank(b) - rank(a) || (b.wall_time_s ?? 0) - (a.wall_time_s ?? 0) || b.total - a.total;
}

const rate = (perSecond) => perSecond && (perSecond < 1 ? `${duration(1 / perSecond)} each` : `${number(Number(perSecond.toPrecision(3)))}/s`);
const end = (seconds) => seconds != null && h("span", { title: `At about ${clock(Date.now() + 1000 * seconds)}` }, `in ${duration(Math.max(1, seconds))}`);

/** `title` and `remarks` are those of the table. `isOpen` says that the job has not succeeded. */
export function progressTable(data, job_id, { title = "Progress", remarks = [], isOpen = false } = {}) {
  const rows = Object.entries(data?.summary ?? {}).map(([name, each]) => ({ name, ...each, ...tally(each.state_counts) }));
  const done = (row) => `${number(row.done)} of ${number(row.known)}${isOpen && row.finished === row.total ? " submitted" : ""}`;
  const inBrief = (row) => [done(row), row.rate_per_s && `, ${rate(row.rate_per_s)}`, row.remaining_s != null && [", ends ", end(row.remaining_s)]];
  return table({
    title,
    remarks,
    data: data && { rows: rows.sort(byAttention) },
    key: (row) => row.name,
    none: NO_TASKS,
    step: 5,
    columns: [
      column("Function", "name", (name) => h("a", { href: href("tasks", "", { name, job_id }) }, clamped(name)), "name"),
      column("Progress", (row) => row.done / row.known, (_, row) => [progress(row, isOpen), h("div.quiet.small.narrow", inBrief(row))], "wide"),
      column("Done", "known", (_, row) => done(row), "number minor"),
      column("Rate", "rate_per_s", rate, "number minor"),
      rows.some((row) => row.unfinished) && column("Ends", "remaining_s", end, "number minor"),
      column("Wall time", "wall_time_s", duration, "number minor"),
    ].filter(Boolean),
  });
}

export function taskTable(data, controls) {
  return table({
    title: "Tasks",
    data,
    controls,
    key: (row) => row.task_id,
    none: Object.keys(store.params).length ? ["No task matches", "Choose another state, or remove a selection above."] : NO_TASKS,
    columns: [
      column("Name", "name", (name, row) => h("a", { href: href("tasks", row.task_id) }, clamped(name)), "name"),
      idColumn("Id", "tasks", "task_id"),
      column("State", "state", (state) => badge(state)),
      column("Attempt", (row) => row.attempt_number + 1, number, "number minor"),
      idColumn("Node", "nodes", "node_id"),
      column("Started", "start_time_ms", clock, "minor"),
      column("Duration", runTime, duration, "number"),
      column("Reason or error", (row) => row.explanation || row.reason || error(row), clamped, "text minor"),
    ],
  });
}

function details(task) {
  const cancel = action("Cancel the task", "Its results will raise TaskCancelledError, and it will not be retried.",
    ({ force }) => post(`api/v0/tasks/${task.task_id}/cancel`, { force }), task.actor_id ? {} : { force: "Kill its worker instead of interrupting it" });
  return [
    heading(task.name, words(task.type), badge(task.state), !hasEnded(task) && task.type !== "ACTOR_CREATION_TASK" && cancel),
    (task.explanation || task.reason) && notice("warn", task.explanation || task.reason),
    task.state === "CANCELLED" && notice("idle", `The task was cancelled: ${task.error_message.split("\n")[0].replace(/\.$/, "")}.`),
    task.state === "FAILED" && card("Error", block(task.error_message || error(task), "Error"), h("code.quiet", task.exception_type || task.error_type)),
    card("Details", facts({
      Id: h("code", task.task_id),
      Attempt: task.attempt_number + 1,
      Submitted: clock(task.creation_time_ms),
      Started: clock(task.start_time_ms),
      Ended: clock(task.end_time_ms),
      Duration: duration(runTime(task)),
      Job: idLink("jobs", task.job_id),
      Actor: idLink("actors", task.actor_id),
      Parent: idLink("tasks", task.parent_task_id),
      "Placement group": idLink("groups", task.placement_group_id),
      Resources: resources(task.required_resources),
      Node: idLink("nodes", task.node_id),
      Process: task.worker_pid || null,
      Logs: workerLogs(task.node_id, task.worker_pid),
      Owner: task.owner_pid && [`process ${task.owner_pid} on `, idLink("nodes", task.owner_node_id)],
    })),
  ];
}
