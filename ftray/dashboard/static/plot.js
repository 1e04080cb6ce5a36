// Utilization over time, as area plots with a mark at each fault.
import { source } from "./api.js";
import { h } from "./dom.js";
import { bytes, clock, number, percent } from "./format.js";
import { absent, card, choice } from "./parts.js";
import { navigate, redraw, store } from "./store.js";

const WINDOWS = [["300", "5 minutes"], ["900", "15 minutes"], ["3600", "1 hour"]];
const SPAN_MIN_S = 30;
const MEASURES = [
  ["CPUs reserved", (sample) => [sample.resources_used.CPU ?? 0, sample.resources_total.CPU], number],
  ["GPUs reserved", (sample) => [sample.resources_used.GPU ?? 0, sample.resources_total.GPU], number],
  ["CPU load", (sample) => [sample.cpu_percent, 100], percent],
  ["Memory", (sample) => [sample.memory_used_bytes, sample.memory_total_bytes], bytes],
  ["Object store", (sample) => [sample.store_used_bytes, sample.store_total_bytes], bytes],
];

export function utilizationSource(node_id) {
  return source("api/utilization", { node_id, window_s: store.params.window ?? WINDOWS[0][0] });
}

export function utilization(data, incidents = []) {
  const samples = data?.samples ?? [];
  const measures = MEASURES.filter(([, of]) => samples.some((sample) => of(sample)[1] > 0));
  const plots = h("div.plots", measures.map((measure) => plot(measure, samples, incidents)));
  const period = choice("Last", store.params.window ?? WINDOWS[0][0], WINDOWS, (window) => navigate({ window }));
  const legend = h("span.legend", h("span.key.rule.idle", "Capacity"), h("span.key.rule.bad", "Fault"));
  return card("Utilization", absent(data) ?? (samples.length ? plots : h("div.empty", "There are no samples yet.")), h("div.controls", legend, period));
}

function plot([title, of, format], samples, incidents) {
  const end = samples.at(-1).time_s;
  const start = Math.min(samples[0].time_s, end - SPAN_MIN_S);
  const top = Math.max(...samples.map((sample) => of(sample)[1] ?? 0));
  const x = (time) => ((100 * (time - start)) / (end - start)).toFixed(2);
  const line = (index) => samples.map((sample) => `${x(sample.time_s)},${(100 - (100 * (of(sample)[index] ?? 0)) / top).toFixed(2)}`).join("L");
  const rule = (time, classes) => h(`line.${classes}`, { x1: x(time), x2: x(time), y1: 0, y2: 100 });

  const { pointedS } = store.local;
  const distance = (sample) => Math.abs(sample.time_s - pointedS);
  const shown = pointedS ? samples.reduce((a, b) => (distance(a) < distance(b) ? a : b)) : samples.at(-1);
  const [used, total] = of(shown);
  const peak = Math.max(...samples.map((sample) => of(sample)[0]));
  const point = (event) => {
    const box = event.currentTarget.getBoundingClientRect();
    store.local.pointedS = event.type === "pointerleave" ? null : start + ((end - start) * (event.clientX - box.left)) / box.width;
    redraw();
  };
  return h("figure.plot", { key: title },
    h("figcaption",
      h("span.quiet", title, pointedS && ` at ${clock(shown.time_s * 1000)}`),
      h("span", h("strong", format(used)), format !== percent && h("span.quiet", ` of ${format(total ?? 0)}`))),
    h("svg", {
      viewBox: "0 0 100 100", preserveAspectRatio: "none", role: "img", onpointermove: point, onpointerleave: point,
      "aria-label": `${title} since ${clock(start * 1000)}: the peak was ${format(peak)}`,
    },
      h("path.grid", { d: "M0,50H100M0,100H100" }),
      h("path.capacity", { d: `M${line(1)}` }),
      h("path.area", { d: `M${x(samples[0].time_s)},100L${line(0)}L100,100Z` }),
      h("path.curve", { d: `M${line(0)}` }),
      incidents.filter((each) => each.start_s >= start && each.start_s <= end).map((each) => rule(each.start_s, "fault")),
      pointedS && rule(shown.time_s, "pointer")),
    h("div.axis", h("span", clock(start * 1000)), h("span", clock(end * 1000))));
}
