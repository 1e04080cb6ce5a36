import { get, list, one, post, source } from "../api.js";
import { h } from "../dom.js";
import { jobFiles } from "../files.js";
import { follower, logView } from "../follow.js";
import { clock, duration, elapsed, pairs, shellWord, words } from "../format.js";
import { nameOf } from "../names.js";
import { action, badge, block, card, facts, heading, idLink, missing, notice } from "../parts.js";
import { profiler } from "../profiler.js";
import { href, store } from "../store.js";
import { clamped, column, table } from "../table.js";
import { relatedFaults } from "./faults.js";
import { workerLogs } from "./logs.js";
import { error, progressTable } from "./tasks.js";
import { topUsage, usageTables } from "./usage.js";

const idOf = (job) => job.submission_id || job.job_id;
/** Selects a job on other pages. They would take a submission id such as 20270106 for a driver's. */
export const scopeOf = (job) => (/^[0-9a-f]{8}$/i.test(idOf(job)) ? job.job_id : idOf(job));
const isActive = (job) => ["PENDING", "RUNNING"].includes(job.status);
const runTime = (job) => (job.end_time || isActive(job) ? elapsed(job.start_time, job.end_time) : null);
const remark = (job) => (["RUNNING", "SUCCEEDED"].includes(job.status) ? null : job.message);
const spent = (seconds) => (seconds === 0 ? "none" : duration(seconds));
const submitter = (job) => [job.submitter_user, job.submitter_host].filter(Boolean).join("@");
const path = (job, rest) => `api/jobs/${encodeURIComponent(idOf(job))}/${rest}`;
const SEE_ALSO = { tasks: "Tasks", stream: "Task stream", actors: "Actors" };

export default {
  title: "Jobs",
  sources: () => ({ jobs: list("jobs") }),
  view: ({ jobs }) => [
    heading("Jobs", "Submitted jobs, and programs that joined the cluster."),
    table({
      title: "Jobs",
      data: jobs,
      key: idOf,
      none: ["No jobs yet", 'Use `ftray job submit -- python program.py`, or run a program with `ftray.init(address="auto")`.'],
      columns: [
        column("Job", idOf, (id) => idLink("jobs", id), "name"),
        column("Status", "status", (status) => badge(status)),
        column("Entrypoint", "entrypoint", (text) => text && h("code", clamped(text)), "text minor"),
        column("Submitted by", submitter, clamped, "name minor"),
        column("Started", "start_time", clock, "minor"),
        column("Duration", runTime, duration, "number"),
        column("Message", (row) => remark(row)?.trim().split("\n").at(-1), clamped, "text minor"),
      ],
    }),
  ],
  detail: { sources: detailSources, view: (data) => missing(data.job, "job", store.id) ?? details(data.job.row, data) },
};

function detailSources() {
  // The other sources need the job's ids, so they wait for its first row.
  const load = one("jobs", store.id);
  let latest;
  const job = async () => {
    latest = load();
    const answer = await latest;
    latest = answer;
    return answer;
  };
  const withJob = (make) => async () => {
    const { row } = await latest;
    return row && make(row)?.();
  };
  const output = follower((fromStart) => async (cursor) => get(path((await latest).row, "logs/read"), { cursor: cursor || (fromStart ? "" : "tail") }));
  return {
    job,
    tasks: withJob((row) => source(`api/job_tasks/${encodeURIComponent(idOf(row))}`)),
    usage: withJob((row) => (row.job_id ? topUsage(row.job_ids ?? row.job_id) : null)),
    faults: withJob((row) => (row.job_id ? source("api/incidents", { job_id: row.job_ids ?? row.job_id, limit: 5 }) : null)),
    output: Object.assign(withJob((row) => (row.submission_id ? output : null)), { periodMs: output.periodMs }),
  };
}

function firstCause(tasks, job_id) {
  const task = tasks?.cause ?? tasks?.first_failure;
  if (!task) return null;
  return notice(tasks.cause ? "bad" : "warn",
    h("p", tasks.cause ? "The error came from the task " : "The first task to fail was ", h("a", { href: href("tasks", task.task_id) }, task.name), ": ", error(task).slice(0, 300)),
    h("p", workerLogs(task.node_id, task.worker_pid), h("a.spaced", { href: href("tasks", "", { job_id, state: "FAILED" }) }, "All failed tasks")));
}

function details(job, { tasks, usage, faults, output }) {
  const environment = { ...job.runtime_env };
  if (environment.env_vars) environment.env_vars = Object.keys(environment.env_vars); // The values may be secrets.
  const scope = scopeOf(job);
  const failure = firstCause(tasks, scope);
  const isCause = job.status === "FAILED" && Boolean(tasks?.cause); // Any other failed task may have been harmless.
  const stop = action("Stop the job", "Its driver, tasks and actors will be ended. This cannot be undone.", () => post(path(job, "stop")));
  return [
    heading(`Job ${job.submission_id || nameOf("jobs", job.job_id)}`, job.entrypoint && h("code", job.entrypoint), badge(job.status), isActive(job) && stop),
    job.status === "FAILED" && card("Error", [h("div.remarks", isCause && failure), block(job.message || job.error_type, "Error")]),
    !isCause && failure,
    progressTable(tasks, scope, { remarks: tasks?.gaps.map((gap) => notice("warn", gap)), isOpen: job.status !== "SUCCEEDED" }),
    Object.keys(tasks?.earlier ?? {}).length > 0 && progressTable({ summary: tasks.earlier }, scope, { title: "Earlier starts", isOpen: true }),
    card("Details", facts({
      Type: words(job.type),
      Message: job.status !== "FAILED" && remark(job),
      "Job id": job.job_id && h("code", job.job_id),
      "Submitted by": submitter(job) && h("span", { title: "As stated by the client" }, submitter(job)),
      Started: clock(job.start_time),
      Ended: clock(job.end_time),
      Duration: duration(runTime(job)),
      "Useful time": duration(job.cost?.useful_s),
      "Repeated work": spent(job.cost?.repeated_s),
      "Waiting for machines": spent(job.cost?.waiting_s),
      "Exit code": job.driver_exit_code,
      Restarts: job.max_restarts ? `${job.restarts} of ${job.max_restarts < 0 ? "unlimited" : job.max_restarts}` : null,
      Node: idLink("nodes", job.node_id),
      Process: job.pid || null,
      Namespace: job.namespace,
      Metadata: pairs(job.metadata),
      "Runtime environment": Object.keys(environment).length > 0 && h("code", JSON.stringify(environment)),
      "See also": job.job_id && Object.entries(SEE_ALSO).map(([page, label]) => h("a.spaced", { href: href(page, "", { job_id: scope }) }, label)),
    })),
    profiler("job", idOf(job), job.status === "RUNNING"),
    job.submission_id && logView("Output", output, `ftray job logs ${shellWord(job.submission_id)}`),
    jobFiles(idOf(job), job.status),
    usage && (isActive(job) || usage.functions.length > 0) && usageTables(usage, scope, 5).slice(isActive(job) ? 0 : 1),
    relatedFaults(faults),
  ];
}
