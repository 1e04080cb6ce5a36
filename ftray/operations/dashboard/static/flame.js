// A flame graph, from the boxes of a profile. Callers are above their callees, and a click zooms in.
import { h } from "./dom.js";
import { count } from "./format.js";
import { store } from "./store.js";

const ROW_REM = 1.5;
const SHARE_MIN = 0.002;
const SHADES = 5;

/** The functions of one file have one colour. */
function shade(file) {
  return file ? `shade-${[...file].reduce((hash, each) => (hash * 31 + each.codePointAt(0)) % 9973, 0) % SHADES}` : "process";
}

export function share(samples, total) {
  return `${((100 * samples) / total).toFixed(1)}%`;
}

export function flameGraph({ boxes, samples }) {
  const whole = { start: 0, samples, depth: -1 };
  const focus = boxes.includes(store.local.zoom) ? store.local.zoom : whole;
  const end = (box) => box.start + box.samples;
  const isCaller = (box) => box.depth <= focus.depth && box.start <= focus.start && end(box) >= end(focus);
  const isCallee = (box) => box.depth > focus.depth && box.start >= focus.start && end(box) <= end(focus);
  const shown = boxes.filter((box) => isCaller(box) || (isCallee(box) && box.samples >= SHARE_MIN * focus.samples));
  const about = (box) => `${box.function}${box.file && ` in ${box.file}`}: ${count(box.samples, "sample")}, ${share(box.samples, samples)}`;
  const zoom = (box) => () => {
    store.local.zoom = box;
    store.onchange();
  };
  const draw = (box) => {
    const [left, width] = isCaller(box) ? [0, 1] : [(box.start - focus.start) / focus.samples, box.samples / focus.samples];
    const style = { left: `${100 * left}%`, width: `${100 * width}%`, top: `${box.depth * ROW_REM}rem` };
    const props = { key: `${box.depth} ${box.start}`, class: shade(box.file), style, title: about(box), onclick: zoom(box) };
    return h("button", { ...props, "aria-pressed": String(box === focus) }, box.function);
  };
  const depth = Math.max(...shown.map((box) => box.depth)) + 1;
  return [
    h("div.flame", { role: "group", "aria-label": "Flame graph", style: { height: `${depth * ROW_REM}rem` } }, shown.map(draw)),
    h("footer",
      h("span.quiet", { role: "status" }, focus === whole ? "A box is as wide as its share of the samples. Select one to zoom in." : about(focus)),
      focus !== whole && h("button", { onclick: zoom(null) }, "Zoom out")),
  ];
}
