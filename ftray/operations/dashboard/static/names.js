// The names of jobs and actors, by id. Pages ask while they draw, and are drawn again when the answer has come.
import { get } from "./api.js";
import { redraw } from "./store.js";

const IDS = new Map([["jobs", /^[0-9a-f]{8}$/], ["actors", /^[0-9a-f]{32}$/]]);
/** A driver tells its submission a moment after it has joined, so a name may change. */
const FRESH_MS = 30_000;
const BATCH_MAX = 100;

const known = new Map();
const wanted = [];

/** `{name, page, id}`: what to call a job or an actor, and where its page is. Undefined while that is unknown. */
export function lookUp(page, id) {
  if (!IDS.get(page)?.test(id)) return undefined;
  if (!known.has(id)) known.set(id, { askedMs: -Infinity });
  const entry = known.get(id);
  if (!document.hidden && performance.now() > entry.askedMs + FRESH_MS) {
    entry.askedMs = performance.now();
    if (wanted.push(id) === 1) queueMicrotask(ask);
  }
  return entry.found;
}

async function ask() {
  const all = wanted.splice(0);
  while (all.length) {
    const [{ value }] = await Promise.allSettled([get("api/names", { id: all.splice(0, BATCH_MAX) })]);
    for (const [id, found] of Object.entries(value?.names ?? {})) known.get(id).found = found;
    redraw();
  }
}

/** The name of the job or the actor with this id, or else the id. */
export function nameOf(page, id) {
  return lookUp(page, id)?.name ?? id;
}

/** A message of the cluster, with names in place of the ids of jobs. */
export function withNames(text) {
  return text.replace(/(?<=\b[Jj]ob )[0-9a-f]{8}\b/g, (id) => nameOf("jobs", id));
}
