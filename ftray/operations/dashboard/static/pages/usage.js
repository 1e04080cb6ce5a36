import { source } from "../api.js";
import { h } from "../dom.js";
import { bytes, duration, percent } from "../format.js";
import { lookUp } from "../names.js";
import { card, choice, facts, heading, idLink, missing, scope } from "../parts.js";
import { profiler } from "../profiler.js";
import { href, navigate, store } from "../store.js";
import { clamped, column, idColumn, table } from "../table.js";

const SORTS = [["memory", "Memory"], ["cpu", "CPU"], ["wall", "Wall time"]];
const ROWS = 200;

export const cpuShare = (value) => (value == null ? null : percent(value));
const growth = (value) => (value == null ? null : bytes(value));

export default {
  title: "Usage",
  sources: () => ({ usage: topUsage(store.params.job_id, store.params.sort) }),
  view: ({ usage }) => [
    heading("Usage", "CPU and memory by process and function. 100% is one core. Private memory leaves out the object store.",
      scope("job_id"), choice("Largest by", store.params.sort ?? "memory", SORTS, (sort) => navigate({ sort }))),
    usageTables(usage, store.params.job_id),
  ],
  detail: {
    sources: () => ({ usage: usageOf("worker", store.id) }),
    view: ({ usage }) => missing(usage, "process", store.id) ?? [
      heading(`${usage.row.worker_type === "DRIVER" ? "Driver" : "Worker"} ${usage.row.pid}`, usage.row.running,
        idLink("jobs", usage.row.job_id), idLink("nodes", usage.row.node_id)),
      usageCard(usage),
      profiler("worker", usage.row.worker_id, usage.row.is_alive),
    ],
  },
};

export function topUsage(job_id, sort) {
  return source("api/usage", { job_id, sort, limit: ROWS });
}

/** The source for `usageCard`: the row of a task, actor or worker, with its usage. */
export function usageOf(kind, id) {
  return source(`api/usage/${kind}/${encodeURIComponent(id)}`);
}

export function usageCard(data) {
  const row = data?.row;
  if (row?.cpu_time_s == null && row?.private_memory_bytes == null) return null;
  const [cpu, memory] = row.task_id ? ["Worker’s CPU", "Worker’s memory"] : ["CPU", "Private memory"];
  return card("Usage", facts({
    [cpu]: cpuShare(row.cpu_percent),
    [memory]: bytes(row.private_memory_bytes),
    "CPU time": duration(row.cpu_time_s),
    "Peak memory growth": growth(row.peak_memory_growth_bytes),
  }));
}

export function usageTables(data, job_id, step = 10) {
  const pageOf = (row) => (row.actor_id ? href("actors", row.actor_id) : row.task_id ? href("tasks", row.task_id) : href("usage", row.worker_id));
  const process = (row) => `${row.kind} ${row.pid}${row.subprocesses ? ` +${row.subprocesses}` : ""}`;
  const runs = (row) => (row.kind === "driver" ? "driver" : lookUp("actors", row.actor_id)?.name || row.name || "idle worker");
  const isFunction = (name) => !name.endsWith(".*") && name !== "(other)";
  return [
    table({
      title: "Processes",
      data: data && { rows: data.processes, total: data.processes_total },
      key: (row) => row.worker_id,
      none: ["No processes", "Drivers, workers and actors appear here while they run."],
      step,
      columns: [
        column("Runs", runs, (name, row) => h("a", { href: pageOf(row) }, clamped(name)), "name"),
        column("Process", process, (text) => text, "minor"),
        idColumn("Node", "nodes", "node_id"),
        idColumn("Job", "jobs", "job_id"),
        column("CPU", "cpu_percent", cpuShare, "number"),
        column("CPU time", "cpu_time_s", duration, "number minor"),
        column("Private memory", "private_memory_bytes", bytes, "number"),
      ],
    }),
    table({
      title: "Functions",
      data: data && { rows: data.functions, total: data.functions_total },
      key: (row) => row.name,
      none: ["No functions", "A function appears here once its tasks have run for about 50 ms."],
      step,
      columns: [
        column("Function", "name", (name) => (isFunction(name) ? h("a", { href: href("tasks", "", { name, job_id }) }, clamped(name)) : clamped(name)), "name"),
        column("Wall time", "wall_time_s", duration, "number"),
        column("CPU time", "cpu_time_s", duration, "number"),
        column("Peak growth", "peak_memory_growth_bytes", bytes, "number"),
      ],
    }),
  ];
}
