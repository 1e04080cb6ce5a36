// Zooming and panning a time axis. The period is part of the URL, so the browser's Back button undoes a step.
import { h } from "./dom.js";
import { navigate, redraw, store } from "./store.js";

const PERIOD_MIN_S = 0.001;
const PERIOD_MAX_S = 86_400;
const DRAG_MIN_PX = 5;
const WHEEL_PAUSE_MS = 200;

export const UNZOOMED = { start_s: "", end_s: "" };
const isZoomed = () => Boolean(store.params.start_s || store.params.end_s);

/** Shows the part of a period between two fractions of it, which may lie outside it. */
function zoom(period, from, to) {
  const whole = period.end_s - period.start_s;
  const start = Number(period.start_s) + from * whole;
  const length = Math.min(PERIOD_MAX_S, Math.max(PERIOD_MIN_S, (to - from) * whole));
  navigate({ start_s: start.toFixed(6), end_s: (start + length).toFixed(6) });
}

/** Steps add up, also while the answer to the previous one is on its way. */
const wanted = (shown) => (store.params.end_s - store.params.start_s > 0 ? store.params : shown);

export function zoomButtons(shown) {
  const step = (label, text, from, to) => h("button", { key: label, "aria-label": label, title: label, onclick: () => zoom(wanted(shown), from, to) }, text);
  return h("div.controls.zoom",
    isZoomed() && h("button", { key: "reset", onclick: () => navigate(UNZOOMED) }, "Reset zoom"),
    shown?.end_s > 0 && [step("Earlier", "←", -0.5, 0.5), step("Later", "→", 0.5, 1.5), step("Zoom out", "−", -0.5, 1.5), step("Zoom in", "+", 0.25, 0.75)]);
}

/** The part that a drag has selected so far. */
export function selection() {
  const { from, to, moved } = store.local.drag ?? {};
  return moved && h("div.selecting", h("div", { style: { left: `${100 * Math.min(from, to)}%`, width: `${100 * Math.abs(to - from)}%` } }));
}

/** The handlers for an element as wide as the axis. `onpoint` gets the pointer's moves, and `onchoose` a click that was no drag. */
export function zoomHandlers(shown, onpoint, onchoose) {
  const fraction = ({ offsetX, currentTarget }) => Math.min(1, Math.max(0, offsetX / currentTarget.clientWidth));
  return {
    onpointerdown(event) {
      if (event.button) return;
      event.currentTarget.setPointerCapture(event.pointerId);
      store.local.drag = { from: fraction(event), to: fraction(event), moved: false };
    },
    onpointermove(event) {
      const { drag } = store.local;
      if (drag) {
        drag.to = fraction(event);
        drag.moved = Math.abs(drag.to - drag.from) * event.currentTarget.clientWidth >= DRAG_MIN_PX;
      }
      onpoint(event);
    },
    onpointerup(event) {
      const { drag } = store.local;
      store.local.drag = null;
      if (drag?.moved) zoom(shown, Math.min(drag.from, drag.to), Math.max(drag.from, drag.to));
      else if (drag) onchoose(event);
    },
    onpointercancel() {
      store.local.drag = null;
      redraw();
    },
    onpointerleave: onpoint,
    onwheel(event) {
      if (!event.ctrlKey) return; // The wheel alone scrolls the page. A pinch on a touchpad counts as Ctrl.
      event.preventDefault();
      if (event.timeStamp < store.local.wheeled + WHEEL_PAUSE_MS) return;
      store.local.wheeled = event.timeStamp;
      const scale = event.deltaY < 0 ? 0.5 : 2;
      const from = fraction(event) * (1 - scale);
      zoom(wanted(shown), from, from + scale);
    },
  };
}
