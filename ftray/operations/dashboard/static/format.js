// Numbers, times and names as text.

export const NONE = "–";

export function number(value) {
  return value == null ? NONE : value.toLocaleString("en", { maximumFractionDigits: 2 });
}

export function count(value, noun) {
  return `${number(value)} ${noun}${value === 1 ? "" : "s"}`;
}

export function percent(value) {
  return `${Math.round(value)}%`;
}

export function bytes(value) {
  if (value == null) return NONE;
  const power = Math.min(4, Math.max(0, Math.floor(Math.log2(value) / 10)));
  const scaled = value / 1024 ** power;
  return `${Number(scaled.toFixed(scaled < 100 ? 1 : 0))} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

export function duration(seconds) {
  if (seconds == null) return NONE;
  if (seconds < 0.001) return "< 1 ms";
  if (seconds < 0.9995) return `${Math.round(seconds * 1000)} ms`;
  if (seconds < 60) return `${seconds.toFixed(seconds < 10 ? 1 : 0)} s`;
  const minutes = Math.floor(seconds / 60);
  if (minutes < 60) return `${minutes} min ${Math.floor(seconds % 60)} s`;
  const hours = Math.floor(minutes / 60);
  return hours < 48 ? `${hours} h ${minutes % 60} min` : `${Math.floor(hours / 24)} d ${hours % 24} h`;
}

/** The seconds between two times in milliseconds; until now if there is no end. */
export function elapsed(startMs, endMs) {
  return startMs ? Math.max(0, (endMs || Date.now()) - startMs) / 1000 : null;
}

const TIME = new Intl.DateTimeFormat("en-GB", { timeStyle: "medium" });
const DAY = new Intl.DateTimeFormat("en-GB", { day: "numeric", month: "short" });

/** The local time, with the day unless it is today. */
export function clock(ms) {
  if (!ms) return NONE;
  const date = new Date(ms);
  return (date.toDateString() === new Date().toDateString() ? "" : `${DAY.format(date)} `) + TIME.format(date);
}

export function words(constant) {
  const text = String(constant ?? "").replaceAll("_", " ").toLowerCase();
  return text.charAt(0).toUpperCase() + text.slice(1);
}

export function shellWord(text) {
  return /^[\w@%+=:,./-]+$/.test(text) ? text : `'${text.replaceAll("'", "'\\''")}'`;
}

export function amount(resource, value) {
  return resource.endsWith("memory") ? bytes(value) : number(value);
}

export function resources(amounts) {
  return Object.entries(amounts ?? {}).map(([name, value]) => `${amount(name, value)} ${name}`).join(", ");
}

export function pairs(mapping) {
  return Object.entries(mapping ?? {}).map(([name, value]) => `${name}=${value}`).join(", ");
}

export function address(endpoint) {
  return endpoint?.startsWith("tcp:") ? endpoint.slice(4) : "local";
}

export function sum(values) {
  return values.reduce((total, value) => total + value, 0);
}
