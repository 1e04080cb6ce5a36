// The task stream: a lane for each worker. The server has merged the spans, and a canvas draws them.
import { source } from "../api.js";
import { h } from "../dom.js";
import { clock, count, duration, number, sum } from "../format.js";
import { absent, card, choice, empty, heading, idLink, scope } from "../parts.js";
import { href, navigate, redraw, store } from "../store.js";

const WINDOWS = [["10", "10 seconds"], ["60", "1 minute"], ["300", "5 minutes"], ["900", "15 minutes"], ["3600", "1 hour"]];
const WINDOW = "300";
const LANES = [["50", "50"], ["200", "200"], ["1000", "1,000"]];
/** In the order of drawing, with the top and the height as fractions of a lane. */
const KINDS = [
  ["running", "Running", 0.15, 0.7],
  ["repeated", "Repeated", 0.15, 0.7],
  ["lost", "Lost or failed", 0, 1],
  ["waiting", "Waiting in get or wait", 0.15, 0.7],
  ["fetching", "Fetching arguments", 0.15, 0.7],
];
const WIDTH_MIN_PX = 2;
const TICKS = [0, 0.25, 0.5, 0.75, 1];

export default {
  title: "Task stream",
  sources: () => {
    const { node_id, window = WINDOW, limit } = store.params;
    return { stream: source("api/task_stream", { node_id, window_s: window, limit }) };
  },
  view: ({ stream }) => [
    heading("Task stream", "What each worker has done, and which work was repeated.", scope("node_id"),
      choice("Last", store.params.window ?? WINDOW, WINDOWS, (window) => navigate({ window }))),
    card("Workers", absent(stream) ?? (stream.lanes.length ? lanes(stream) : empty("No tasks in this period", "Choose a longer one, or run a program.")),
      h("span.legend.stream", KINDS.map(([kind, label]) => h("span.key", { class: kind }, label)))),
  ],
};

function lanes(stream) {
  const { start_s, end_s, total } = stream;
  const offset = (part) => (part ? `+${duration(part * (end_s - start_s))}` : clock(start_s * 1000));
  return [
    h("div.stream",
      h("div.lane", h("div"), h("div.axis", TICKS.map((part) => h("span", { class: part % 1 && "minor" }, offset(part))))),
      stream.lanes.map((each) => lane(each, stream))),
    h("footer.pointed",
      h("span.quiet", store.local.pointed ?? "Point at a bar for its task; click to open it. Paler bars have gaps."),
      total > LANES[0][0] && h("div.controls",
        h("span.quiet", `${number(stream.lanes.length)} of ${number(total)}: those with lost or repeated work, then the busiest`),
        choice("Workers", store.params.limit ?? LANES[0][0], LANES, (limit) => navigate({ limit })))),
  ];
}

/** A lane is described once for each answer, so that a pointer's move redraws nothing but the caption. */
const described = new WeakMap();
const resized = new ResizeObserver((entries) => entries.forEach(({ target }) => (target.isConnected ? target.paint() : resized.unobserve(target))));

function lane(each, stream) {
  const look = `${document.documentElement.dataset.theme} ${matchMedia("(prefers-color-scheme: dark)").matches}`;
  if (described.get(each)?.look !== look) described.set(each, { look, element: describeLane(each, stream) });
  return described.get(each).element;
}

function describeLane({ node_id, pid, actor_id, class_name, spans }, { start_s, end_s }) {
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
      context.fillStyle = getComputedStyle(document.querySelector(`.legend .${kind}`), "::before").backgroundColor;
      for (const span of spans[kind]) {
        const [left, wide] = extent(span, width);
        const box = [left, top * height, wide > 4 ? wide - 1 : wide, size * height];
        context.globalAlpha = span[3] > 1 ? 0.45 + 0.55 * Math.min(1, span[2] / (span[1] - span[0] || 1)) : 1;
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
    const name = found.map(([, span]) => span[4]).find(Boolean);
    store.local.pointed = label && [name, label, times > 1 && `${number(times)} times`, duration(busy), `from ${clock(from * 1000)}`].filter(Boolean).join(" · ");
    event.currentTarget.style.cursor = found.some(([, span]) => span[5]) ? "pointer" : "";
    redraw();
  }

  function open(event) {
    const id = find(event).map(([, span]) => span[5]).find(Boolean);
    if (id) location.hash = href("tasks", id);
  }

  const totals = KINDS.filter(([kind]) => spans[kind].length).map(([kind, label]) =>
    `${label}: ${count(sum(spans[kind].map((span) => span[3])), "time")}, ${duration(sum(spans[kind].map((span) => span[2])))}`);
  const link = actor_id ? href("actors", actor_id) : href("tasks", "", { node_id, worker_pid: pid });
  return h("div.lane", { key: `${node_id} ${pid}` },
    h("div.lane-label", h("span.minor", idLink("nodes", node_id), " "), h("a", { href: link, title: `Process ${pid}` }, class_name ?? `pid ${pid}`)),
    h("canvas", {
      role: "img", "aria-label": totals.join(". "), onpointermove: point, onpointerleave: point, onclick: open,
      rendered(canvas) {
        // Observing calls back after the layout, and before the screen is painted.
        canvas.paint = () => paint(canvas);
        resized.unobserve(canvas);
        resized.observe(canvas);
      },
    }));
}
