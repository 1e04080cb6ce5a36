// Requests to the dashboard's API. URLs are relative, so that a proxy may serve it under a prefix.

const TIMEOUT_MS = 30_000;

export const NO_ANSWER = "The dashboard does not answer. If its head is down, `ftray dashboard` lists the other heads’ dashboards.";

export function query(path, parameters = {}) {
  const search = new URLSearchParams();
  for (const [name, values] of Object.entries(parameters)) {
    for (const value of [values].flat()) if (value != null && value !== "") search.append(name, value);
  }
  return String(search) ? `${path}?${search}` : path;
}

/** Returns a successful response. Throws an error whose message is a sentence for the user. */
export async function request(path, parameters = {}, method = "GET") {
  let response;
  try {
    const headers = { "x-ftray-key": localStorage.getItem("ftray-key") ?? "" };
    response = await fetch(query(path, parameters), { method, headers, signal: AbortSignal.timeout(TIMEOUT_MS) });
  } catch {
    throw new Error(NO_ANSWER);
  }
  if (response.ok) return response;
  if (response.status === 401) location.replace(`login${location.hash}`);
  const text = (await response.text()) || `status ${response.status}`;
  const message = response.headers.get("content-type")?.includes("json") ? JSON.parse(text).error ?? text : text;
  throw new Error(message[0].toUpperCase() + message.slice(1).replace(/\.?$/, "."));
}

export async function get(path, parameters) {
  return (await request(path, parameters)).json();
}

export async function post(path, parameters) {
  return (await request(path, parameters, "POST")).json();
}

// The functions below return sources: functions that a page polls.

export function source(path, parameters) {
  return () => get(path, parameters);
}

/**
 * A source whose route takes `search`. Its answers have `search(text)`, which narrows the later ones and says whether
 * that is a change, and `searched`, the text of this answer.
 */
export function searchable(path, parameters) {
  let wanted = "";
  const search = (text) => {
    const isNew = text !== wanted;
    wanted = text;
    return isNew;
  };
  const load = async () => {
    const searched = wanted;
    const answer = await get(path, { ...parameters, search: searched });
    return searched === wanted ? { ...answer, search, searched } : load();
  };
  return load;
}

/** `{rows, total, unanswered}` of a kind of state, filtered by equality with the fields that are set. */
export function list(kind, fields = {}, limit = 1000) {
  const filters = Object.entries(fields).filter(([, value]) => value);
  const parameters = {
    limit,
    filter_keys: filters.map(([name]) => name),
    filter_predicates: filters.map(() => "="),
    filter_values: filters.map(([, value]) => value),
  };
  const load = searchable(`api/v0/${kind}`, parameters);
  return async () => {
    const { data: { result }, search, searched } = await load();
    return { ...result, rows: result.result, total: result.num_filtered, search, searched };
  };
}

export function one(kind, id) {
  return source(`api/v0/${kind}/${encodeURIComponent(id)}`);
}

export function summary(kind, job_id) {
  return source(`api/summary/${kind}`, { job_id });
}
