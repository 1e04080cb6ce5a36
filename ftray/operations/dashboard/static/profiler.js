// The card that takes the stacks or a profile of a running task, actor, job or worker, and shows the result.
import { post } from "./api.js";
import { h } from "./dom.js";
import { flameGraph, share } from "./flame.js";
import { count, number } from "./format.js";
import { block, card, choice, empty, gaps, idLink, notice, prose } from "./parts.js";
import { store } from "./store.js";
import { clamped, column, table } from "./table.js";

// A request times out after 30 s.
const DURATIONS = [["2", "2 s"], ["5", "5 s"], ["15", "15 s"]];
const CLOCKS = [["false", "Running and waiting"], ["true", "CPU only"]];

/** A result stays on the page after its target has ended. */
export function profiler(kind, id, isRunning) {
  store.local.profiler ??= { duration_s: "5", cpu_only: "false" };
  const state = store.local.profiler;
  if (store.isViewer || (!isRunning && !state.what)) return null;
  const set = (changes) => {
    Object.assign(state, changes);
    store.onchange();
  };
  const take = (what) => async () => {
    if (state.busy) return;
    set({ what, busy: true, answer: null, error: "" });
    const parameters = what === "profile" ? { duration_s: state.duration_s, cpu_only: state.cpu_only } : {};
    const [outcome] = await Promise.allSettled([post(`api/${what}/${kind}/${encodeURIComponent(id)}`, parameters)]);
    set({ busy: false, answer: outcome.value, error: outcome.reason?.message });
  };
  const button = (what, label) => h("button", { key: what, onclick: take(what), "aria-disabled": String(Boolean(state.busy)) }, label);
  const controls = isRunning && h("div.controls",
    button("stacks", "Show stacks"),
    button("profile", "Record a flame graph"),
    choice("Duration", state.duration_s, DURATIONS, (duration_s) => set({ duration_s })),
    choice("Time", state.cpu_only, CLOCKS, (cpu_only) => set({ cpu_only })));
  const { what, answer } = state;
  return [card("Profile", body(state), controls), what === "profile" && answer?.samples > 0 && lines(answer)];
}

function body({ what, busy, answer, error }) {
  if (busy) return h("div.empty.loading", { role: "status" }, what === "profile" ? "Recording…" : "Reading the stacks…");
  if (error) return h("div.remarks", { role: "alert" }, notice("bad", prose(error)));
  if (!answer) return null;
  const remarks = h("div.remarks", answer.notes.map((note) => notice("warn", prose(note))), gaps([answer]));
  return [remarks, what === "profile" ? profile(answer) : stacks(answer)];
}

function profile(answer) {
  if (!answer.samples) return empty("No samples", "It ran none of the program’s code during the profile.");
  const processes = answer.processes.length === 1 ? "1 process" : `${answer.processes.length} processes`;
  const text = `${count(answer.samples, "sample")} of ${answer.cpu_only ? "CPU" : "wall-clock"} time in ${answer.duration_s} s, from ${processes}`;
  return [h("p.caption.quiet", text), flameGraph(answer)];
}

function lines({ lines: rows, samples }) {
  const place = (row) => row.file && `${row.file}:${row.line}`;
  return table({
    title: "Innermost lines",
    data: { rows },
    key: (row) => `${row.function} ${place(row)}`,
    none: ["No lines"],
    step: 10,
    columns: [
      column("Function", "function", clamped, "name"),
      column("Line", place, (text) => text && h("code", { title: text }, clamped(text.split("/").at(-1))), "text"),
      column("Share", "samples", (value) => share(value, samples), "number"),
    ],
  });
}

function stacks({ processes, total }) {
  if (!processes.length) return empty("No stacks", "It is running none of the program’s code.");
  const process = (row) => {
    const name = row.is_supervisor ? "entrypoint" : `${row.kind} ${row.pid}${row.running && row.kind !== "driver" ? `, ${row.running}` : ""}`;
    const text = row.threads.map((each) => [each.thread, ...each.frames].join("\n  ")).join("\n");
    return h("div", { key: row.worker_id },
      h("p.caption", h("strong", name), " on ", idLink("nodes", row.node_id), row.dump_error && h("span.quiet", " ", prose(row.dump_error))),
      block(text || row.error || "waits for calls", `Stacks of ${name}`));
  };
  const rest = total > processes.length && ` ${number(processes.length)} of ${number(total)} processes are shown.`;
  return [processes.map(process), h("footer", h("span.quiet", "The innermost call comes first.", rest))];
}
