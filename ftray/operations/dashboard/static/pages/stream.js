// The task stream: a lane for each worker. The server has merged the spans, and a canvas draws them.
import { list, source } from "../api.js";
import { h } from "../dom.js";
import { clock, count, duration, number, sum } from "../format.js";
import { absent, card, choice, empty, heading, notice, scope, shortId } from "../parts.js";
import { href, navigate, redraw, store } from "../store.js";
import { UNZOOMED, selection, zoomButtons, zoomHandlers } from "../zoom.js";
import { scopeOf } from "./jobs.js";

const WINDOWS = [["10", "10 seconds"], ["60", "1 minute"], ["300", "5 minutes"], ["900", "15 minutes"], ["3600", "1 hour"], ["2592000", "30 days"]];
/** A job is shown whole, however long ago it ran. */
const chosenWindow = () => store.params.window ?? (store.params.job_id ? WINDOWS.at(-1)[0] : "300");
const LANES = [["50", "50"], ["200", "200"], ["1000", "1,000"]];
/** In the order of drawing, with the top and the height as fractions of a lane. */
const KINDS = [
  ["running", "Running", 0.15, 0.7],
  ["repeated", "Repeated", 0.15, 0.5],
  ["lost", "Lost or failed", 0, 1],
  ["waiting", "Waiting in get or wait", 0.15, 0.5],
  ["fetching", "Fetching arguments", 0.15, 0.5],
];
const WIDTH_MIN_PX = 2;
const TICKS = [0, 0.25, 0.5, 0.75, 1];
const JOBS_PERIOD_MS = 10_000;
const JOB_CHARS_MAX = 32;
/** Without red, amber and grey, which the other kinds have. */
const PALETTE = ["#4a6cf0", "#12a08d", "#a05be0", "#4fb8ea", "#7cb342", "#e47fc4", "#96694a", "#2a7a9b", "#b3a4f5", "#2f7d43", "#9c3d86", "#6fd6b4"];

export default {
  title: "Task stream",
  sources: () => {
    const { node_id, job_id, limit, start_s, end_s } = store.params;
    return {
      stream: source("api/task_stream", { node_id, job_id, window_s: chosenWindow(), limit, start_s, end_s }),
      jobs: Object.assign(list("jobs"), { periodMs: JOBS_PERIOD_MS }),
    };
  },
  view: ({ stream, jobs }) => [
    heading("Task stream", "What each worker has done, and which work was repeated.", scope("node_id"), jobChoice(jobs?.rows ?? []),
      choice("Last", chosenWindow(), WINDOWS, (window) => navigate({ window, ...UNZOOMED }))),
    stream?.gaps.map((gap) => notice("warn", gap)),
    card("Workers", absent(stream) ?? (stream.lanes.length ? lanes(stream) : empty("No tasks in this period", "Choose a longer one, or run a program.")),
      zoomButtons(stream)),
  ],
};

function jobChoice(jobs) {
  const chosen = store.params.job_id ?? "";
  const option = (job) => (job.submission_id
    ? [scopeOf(job), job.submission_id.slice(0, JOB_CHARS_MAX)]
    : [job.job_id, `${job.job_id} ${job.entrypoint.split(" ")[0].split("/").at(-1)}`.slice(0, JOB_CHARS_MAX)]);
  const newest = jobs.filter((job) => job.job_id).sort((a, b) => b.start_time - a.start_time);
  const options = new Map([["", "All"], ...newest.map(option)]);
  if (!options.has(chosen)) options.set(chosen, chosen.slice(0, JOB_CHARS_MAX));
  return choice("Job", chosen, [...options], (job_id) => navigate({ job_id }));
}

const functionOf = (span) => span[6] || span[4];
/** By function. A function keeps its colour through refreshes and zooms, unless a busier one in view has the same. */
const colours = new Map();

/** Gives colours to the functions in view, and returns their names with the busiest first. */
function colourFunctions({ lanes }) {
  const busy = new Map();
  for (const span of lanes.flatMap((each) => each.spans.running)) busy.set(functionOf(span), (busy.get(functionOf(span)) ?? 0) + span[2]);
  const names = [...busy.keys()].sort((a, b) => busy.get(b) - busy.get(a));
  const free = new Set(PALETTE);
  const lacking = names.slice(0, PALETTE.length).filter((name) => !free.delete(colours.get(name)));
  for (const [index, name] of lacking.entries()) colours.set(name, [...free][index]);
  for (const [index, name] of names.entries()) if (!colours.has(name)) colours.set(name, PALETTE[index % PALETTE.length]);
  return names;
}

function legend(stream) {
  stream.functions ??= colourFunctions(stream);
  const names = stream.functions;
  const key = (name) => h("span.key.line", { key: name, title: name, rendered: (element) => element.style.setProperty("--mark", colours.get(name)) }, name || "Unnamed calls");
  return [
    h("div.legend.functions", names.slice(0, PALETTE.length).map(key),
      names.length > PALETTE.length && h("span.quiet.small", `and ${number(names.length - PALETTE.length)} more in the same colours`)),
    h("div.legend", KINDS.slice(1).map(([kind, label]) => h("span.key", { class: kind }, label))),
  ];
}

/** Like `duration`, but also for the times that only a zoom shows. */
const fine = (seconds) => (seconds < 0.01 ? `${(seconds * 1000).toFixed(2)} ms` : duration(seconds));

function lanes(stream) {
  const { start_s, end_s, total } = stream;
  const offset = (part) => (part ? `+${fine(part * (end_s - start_s))}` : clock(start_s * 1000));
  return [
    h("div.stream", legend(stream),
      h("div.zoomable",
        h("div.lane", h("div"), h("div.axis", TICKS.map((part) => h("span", { class: part % 1 && "minor" }, offset(part))))),
        stream.lanes.map((each) => lane(each, stream)),
        selection())),
    h("footer.pointed",
      h("span.quiet", store.local.pointed ?? "Point at a bar for its task; click to open it. Drag to zoom. Paler bars have gaps."),
      total > LANES[0][0] && h("div.controls",
        h("span.quiet", `${number(stream.lanes.length)} of ${number(total)}: those with lost or repeated work, then the busiest`),
        choice("Workers", store.params.limit ?? LANES[0][0], LANES, (limit) => navigate({ limit })))),
  ];
}

/** A lane is described once for each answer, so that a pointer's move redraws nothing but the caption. */
const described = new WeakMap();
const resized = new ResizeObserver((entries) => {
  for (const { target } of entries) target.isConnected ? target.paint() : resized.unobserve(target);
});

function lane(each, stream) {
  const look = `${document.documentElement.dataset.theme} ${matchMedia("(prefers-color-scheme: dark)").matches}`;
  if (described.get(each)?.look !== look) described.set(each, { look, element: describeLane(each, stream) });
  return described.get(each).element;
}

function describeLane({ node_id, hostname, pid, actor_id, class_name, spans }, { start_s, end_s, lanes }) {
  const period = Math.max(end_s - start_s, 1e-6);
  const extent = ([from, to], width) => {
    const size = Math.max(WIDTH_MIN_PX, (width * (to - from)) / period);
    return [Math.min(width - size, (width * (from - start_s)) / period), size];
  };

  function paint(canvas) {
    const { clientWidth: width, clientHeight: height } = canvas;
    Object.assign(canvas, { width: width * devicePixelRatio, height: height * devicePixelRatio });
    const context = canvas.getContext("2d");
    context.scale(devicePixelRatio, devicePixelRatio);
    for (const [kind, , top, size] of KINDS) {
      if (!spans[kind].length) continue;
      const colour = kind !== "running" && getComputedStyle(document.querySelector(`.legend .${kind}`), "::before").backgroundColor;
      for (const span of spans[kind]) {
        const [left, wide] = extent(span, width);
        const box = [left, top * height, wide > 4 ? wide - 1 : wide, size * height];
        context.globalAlpha = span[3] > 1 ? 0.45 + 0.55 * Math.min(1, span[2] / (span[1] - span[0] || 1)) : 1;
        context.fillStyle = colour || colours.get(functionOf(span));
        context.clearRect(...box);
        context.fillRect(...box);
      }
    }
  }

  function find({ offsetX, currentTarget }) {
    const covers = (span) => {
      const [left, wide] = extent(span, currentTarget.clientWidth);
      return offsetX >= left - 1 && offsetX <= left + wide + 1;
    };
    return KINDS.map(([kind, label]) => [label, spans[kind].find(covers)]).filter(([, span]) => span).reverse();
  }

  function point(event) {
    const found = event.type === "pointerleave" ? [] : find(event);
    const [label, [from, , busy, times] = []] = found[0] ?? [];
    const name = found.map(([, span]) => span[4] || (span[6] && `${span[6]} and others`)).find(Boolean);
    store.local.pointed = label && [name, label, times > 1 && `${number(times)} times`, fine(busy), `from ${clock(from * 1000)}`].filter(Boolean).join(" · ");
    event.currentTarget.style.cursor = found.some(([, span]) => span[5]) ? "pointer" : "";
    redraw();
  }

  function open(event) {
    const id = find(event).map(([, span]) => span[5]).find(Boolean);
    if (id) location.hash = href("tasks", id);
  }

  const totals = KINDS.filter(([kind]) => spans[kind].length).map(([kind, label]) =>
    `${label}: ${count(sum(spans[kind].map((span) => span[3])), "time")}, ${duration(sum(spans[kind].map((span) => span[2])))}`);
  const sharesHost = !hostname || lanes.some((other) => other.hostname === hostname && other.node_id !== node_id);
  const link = actor_id ? href("actors", actor_id) : href("tasks", "", { node_id, worker_pid: pid });
  return h("div.lane", { key: `${node_id} ${pid}` },
    h("div.lane-label",
      h("a.quiet.line", { href: href("nodes", node_id), title: `${hostname}, node ${shortId("nodes", node_id)}` }, sharesHost && `${node_id.slice(0, 4)} `, hostname),
      h("a.line", { href: link, title: `Process ${pid}` }, class_name ?? `pid ${pid}`)),
    h("canvas", {
      role: "img", "aria-label": totals.join(". "), ...zoomHandlers({ start_s, end_s }, point, open),
      rendered(canvas) {
        // Observing calls back after the layout, and before the screen is painted.
        canvas.paint = () => paint(canvas);
        resized.unobserve(canvas);
        resized.observe(canvas);
      },
    }));
}
