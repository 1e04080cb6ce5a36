// Utilization over time, as area plots with a mark at each fault.
import { source } from "./api.js";
import { h } from "./dom.js";
import { bytes, clock, number, percent } from "./format.js";
import { absent, card, choice } from "./parts.js";
import { navigate, redraw, store } from "./store.js";

const WINDOWS = [["300", "5 minutes"], ["900", "15 minutes"], ["3600", "1 hour"]];
const SPAN_MIN_S = 30;
const INTERVAL_S = 5;
const rate = (value) => `${bytes(value)}/s`;
/** `of` gives a sample's value and its capacity, or with `names` two values that have no capacity. */
const MEASURES = [
  { title: "CPUs reserved", of: (sample) => [sample.resources_used.CPU ?? 0, sample.resources_total.CPU], format: number },
  { title: "GPUs reserved", of: (sample) => [sample.resources_used.GPU ?? 0, sample.resources_total.GPU], format: number },
  { title: "CPU load", of: (sample) => [sample.cpu_percent, 100], format: percent },
  { title: "GPU load", of: (sample) => [sample.gpu_percent ?? 0, sample.gpu_percent == null ? 0 : 100], format: percent },
  { title: "Memory", of: (sample) => [sample.memory_used_bytes, sample.memory_total_bytes], format: bytes },
  { title: "Object store", of: (sample) => [sample.store_used_bytes, sample.store_total_bytes], format: bytes },
  { title: "Disk space", of: (sample) => [sample.disk_used_bytes, sample.disk_total_bytes], format: bytes },
  { title: "Disk load", of: (sample) => [sample.disk_read_bytes_per_s, sample.disk_written_bytes_per_s], format: rate, names: ["read", "written"] },
  { title: "Network", of: (sample) => [sample.network_received_bytes_per_s, sample.network_sent_bytes_per_s], format: rate, names: ["in", "out"] },
];

export function utilizationSource(node_id) {
  return source("api/utilization", { node_id, window_s: store.params.window ?? WINDOWS[0][0] });
}

/** With `dead`, the samples are the heads' copy. */
export function utilization(data, incidents = [], dead = false) {
  const given = data?.samples ?? [];
  // A sample stands for the time before it, so one alone is a line too.
  const samples = given.length === 1 ? [{ ...given[0], time_s: given[0].time_s - INTERVAL_S }, given[0]] : given;
  const measures = MEASURES.filter(({ of, names }) => names || samples.some((sample) => of(sample)[1] > 0));
  const plots = () => h("div.plots", measures.map((measure) => plot(measure, samples, incidents)));
  const period = choice("Last", store.params.window ?? WINDOWS[0][0], WINDOWS, (window) => navigate({ window }));
  const legend = h("span.legend", h("span.key.rule.idle", "Capacity"), h("span.key.rule.bad", "Fault"));
  const none = h("div.empty", dead ? "The heads have no samples of this node from this period." : "There are no samples yet.");
  const note = dead && h("footer.quiet", "This is the heads’ copy. The last seconds before the node’s death may be missing.");
  return card("Utilization", absent(data) ?? (samples.length ? [plots(), note] : none), h("div.controls", legend, period));
}

function plot({ title, of, format, names }, samples, incidents) {
  const end = samples.at(-1).time_s;
  const start = Math.min(samples[0].time_s, end - SPAN_MIN_S);
  const highest = Math.max(...samples.flatMap((sample) => of(sample).map((value) => value ?? 0)));
  const top = names ? 2 ** Math.ceil(Math.log2(Math.max(highest, 2048))) : highest;
  const x = (time) => ((100 * (time - start)) / (end - start)).toFixed(2);
  const line = (index) => samples.map((sample) => `${x(sample.time_s)},${(100 - (100 * (of(sample)[index] ?? 0)) / top).toFixed(2)}`).join("L");
  const rule = (time, classes) => h(`line.${classes}`, { x1: x(time), x2: x(time), y1: 0, y2: 100 });

  const { pointedS } = store.local;
  const distance = (sample) => Math.abs(sample.time_s - pointedS);
  const shown = pointedS ? samples.reduce((a, b) => (distance(a) < distance(b) ? a : b)) : samples.at(-1);
  const [used, total] = of(shown);
  const peak = names ? highest : Math.max(...samples.map((sample) => of(sample)[0]));
  const point = (event) => {
    const box = event.currentTarget.getBoundingClientRect();
    store.local.pointedS = event.type === "pointerleave" ? null : start + ((end - start) * (event.clientX - box.left)) / box.width;
    redraw();
  };
  return h("figure.plot", { key: title },
    h("figcaption",
      h("span.quiet", title, pointedS && ` at ${clock(shown.time_s * 1000)}`),
      names
        ? h("span.legend", [used, total].map((value, index) => h("span.key", { class: index ? "warn" : "busy" }, h("strong", format(value)), ` ${names[index]}`)))
        : h("span", h("strong", format(used)), format !== percent && h("span.quiet", ` of ${format(total ?? 0)}`))),
    h("div.scale-y", { "aria-hidden": "true" }, [top, top / 2].map((value) => h("span", format(value))), h("span", "0")),
    h("svg", {
      viewBox: "0 0 100 100", preserveAspectRatio: "none", role: "img", onpointermove: point, onpointerleave: point,
      "aria-label": `${title} since ${clock(start * 1000)}: the peak was ${format(peak)}`,
    },
      h("path.grid", { d: "M0,0H100M0,50H100M0,100H100" }),
      h(names ? "path.curve.second" : "path.capacity", { d: `M${line(1)}` }),
      h("path.area", { d: `M${x(samples[0].time_s)},100L${line(0)}L100,100Z` }),
      h("path.curve", { d: `M${line(0)}` }),
      incidents.filter((each) => each.start_s >= start && each.start_s <= end).map((each) => rule(each.start_s, "fault")),
      pointedS && rule(shown.time_s, "pointer")),
    h("div.axis", h("span", clock(start * 1000)), h("span", clock(end * 1000))));
}
