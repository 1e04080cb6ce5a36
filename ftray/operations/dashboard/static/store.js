// The state that pages share with the application: the route, the polled data, and the request to redraw.
import { query } from "./api.js";

const PERIOD_MS = 2000;
const PERIOD_MAX_MS = 10_000;

export const store = {
  page: "",
  id: "",
  params: {},
  /** By source name: undefined while loading, null if it failed before any success, else its latest value. */
  data: {},
  errors: {},
  names: [],
  /** Whatever the current page keeps between redraws. */
  local: {},
  paused: false,
  /** Only hides the buttons that the server would refuse. */
  isViewer: Boolean(localStorage.getItem("ftray-viewer")),
  onchange: () => {},
};

let generation = 0;
let sleepers = new Set();
let redrawing = false;

export function readRoute() {
  const [, page, id, search] = location.hash.match(/^#?\/?([^/?]*)\/?([^?]*)\??(.*)$/s);
  store.page = page || "overview";
  store.params = Object.fromEntries(new URLSearchParams(search));
  try {
    store.id = decodeURIComponent(id);
  } catch {
    store.id = id;
  }
}

export function href(page, id, params) {
  return query(`#/${page}${id ? `/${encodeURIComponent(id)}` : ""}`, params);
}

/** Changes parameters that only affect the display. They are part of the URL, so a view can be shared. */
export function setParams(params) {
  Object.assign(store.params, params);
  history.replaceState(history.state, "", href(store.page, store.id, store.params));
  store.onchange();
}

/** Changes parameters that the sources depend on. */
export function navigate(params) {
  location.hash = href(store.page, store.id, { ...store.params, ...params });
}

export function redraw() {
  if (redrawing) return;
  redrawing = true;
  requestAnimationFrame(() => {
    redrawing = false;
    store.onchange();
  });
}

/** Polls each source on its own, so that a slow one delays no other. It replaces the previous sources. */
export function poll(sources) {
  generation += 1;
  store.errors = {};
  refresh();
  for (const [name, load] of Object.entries(sources)) if (load) repeat(name, load, generation);
}

/** Polls all sources now. */
export function refresh() {
  const waking = sleepers;
  sleepers = new Set();
  for (const wake of waking) wake();
}

async function repeat(name, load, own) {
  while (own === generation) {
    const started = performance.now();
    const [outcome] = await Promise.allSettled([load()]);
    if (own !== generation) return;
    store.data[name] = outcome.value ?? store.data[name] ?? null;
    store.errors[name] = outcome.reason?.message;
    redraw();
    // Costly queries are repeated less often.
    await sleep(Math.min(PERIOD_MAX_MS, Math.max(load.periodMs ?? PERIOD_MS, 4 * (performance.now() - started))));
  }
}

/** While the page is paused or hidden, only `refresh` ends the sleep. */
function sleep(ms) {
  return new Promise((wake) => {
    sleepers.add(wake);
    setTimeout(() => !store.paused && !document.hidden && sleepers.delete(wake) && wake(), ms);
  });
}
