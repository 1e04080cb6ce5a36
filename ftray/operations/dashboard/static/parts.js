// The small components that pages are made of.
import { withoutEscapes } from "./ansi.js";
import { h, patch } from "./dom.js";
import { NONE, amount, count, number, sum, words } from "./format.js";
import { lookUp, nameOf } from "./names.js";
import { href, navigate, refresh, store } from "./store.js";

const ICONS = {
  overview: "M3 3h7v9H3zM14 3h7v5h-7zM14 12h7v9h-7zM3 16h7v5H3z",
  faults: "M13 2 4 14h7l-1 8 9-12h-7z",
  nodes: "M3 4h18v6H3zM3 14h18v6H3zM7 7h.01M7 17h.01",
  autoscaler: "M3 21v-6h4v6zM10 21V10h4v11zM17 21V4h4v17z",
  jobs: "M3 4h18v16H3zM7 9l3 3-3 3M13 15h4",
  tasks: "M3 6l2 2 3-4M3 16l2 2 3-4M12 6h9M12 16h9",
  stream: "M3 6h8M15 6h6M3 12h3M10 12h11M3 18h11M18 18h3",
  actors: "M6 6h12v12H6zM10 10h4v4h-4zM9 2v4M15 2v4M9 18v4M15 18v4M2 9h4M2 15h4M18 9h4M18 15h4",
  usage: "M4 19a10 10 0 1 1 16 0M12 14l4-5",
  objects: "M12 2l9 5v10l-9 5-9-5V7zM3 7l9 5 9-5M12 12v10",
  groups: "M3 8V3h5M16 3h5v5M21 16v5h-5M8 21H3v-5M7 7h4v4H7zM13 13h4v4h-4z",
  logs: "M4 5h16M4 10h10M4 15h16M4 20h7",
  good: "M4 12l5 6L20 6",
  bad: "M6 6l12 12M18 6 6 18",
  warn: "M12 3 2 20h20zM12 10v4M12 17h.01",
  wait: "M12 3a9 9 0 1 0 0 18 9 9 0 0 0 0-18M12 7v5l3 2",
  idle: "M6 12h12",
  pause: "M8 5v14M16 5v14",
  play: "M7 4l13 8-13 8z",
  theme: "M20 14A8 8 0 1 1 10 4a7 7 0 0 0 10 10",
  leave: "M10 4H4v16h6M15 8l4 4-4 4M19 12H9",
};

export function icon(name) {
  return h("svg.icon", { viewBox: "0 0 24 24", "aria-hidden": "true" }, h("path", { d: ICONS[name] }));
}

const TONES = {
  good: "ALIVE FINISHED SUCCEEDED CREATED LEADER RECOVERED RETRIED RECONSTRUCTED",
  busy: "RUNNING FOLLOWER",
  bad: "FAILED DEAD PARKED LOST RAISED AWAY",
  idle: "STOPPED CANCELLED REMOVED OVERTAKEN",
};
const OPEN_SHARE = 0.85;
const LABELS = {
  PENDING_ARGS_AVAIL: "Waiting for arguments",
  PENDING_NODE_ASSIGNMENT: "Waiting for a node",
  SUBMITTED_TO_WORKER: "Queued on a worker",
  PENDING_CREATION: "Pending",
  RETRIED: "Finished",
};

export function toneOf(state) {
  return Object.keys(TONES).find((tone) => TONES[tone].split(" ").includes(String(state).toUpperCase())) ?? "warn";
}

export function stateLabel(state) {
  return LABELS[state] ?? words(state);
}

export function badge(state, text = stateLabel(state), tone = toneOf(state)) {
  return h("span.badge", { class: tone }, text);
}

/** The id of a task or actor is its creator's prefix and a counter. That of an object adds an index. */
export function shortId(page, id) {
  if (!/^[0-9a-f]{32,}$/.test(id)) return id;
  if (["nodes", "jobs", "groups"].includes(page)) return id.slice(0, 8);
  return `${id.slice(0, 6)}..${id.slice(24)}`;
}

/** Jobs and actors appear under their names, and everything else under its id. */
export function idLink(page, id) {
  if (!id) return null;
  const found = lookUp(page, id);
  if (!found && !/^[0-9a-f]+$/.test(id)) return h("a.named", { href: href(page, id), title: id }, id);
  if (!found) return h("a.id", { href: href(page, id), title: id }, shortId(page, id));
  return h("a.named", { href: href(found.page, found.id), title: `${found.name} (${id})` }, found.name);
}

/** A message of the cluster, with a link in place of each job's id. */
export function withLinks(text) {
  return text.split(/(?<=\b[Jj]ob )([0-9a-f]{8})\b/).map((part, index) => (index % 2 && lookUp("jobs", part) ? idLink("jobs", part) : part));
}

/** A message, with its `commands` set as code. */
export function prose(text) {
  return text.split("`").map((part, index) => (index % 2 ? h("code", part) : part));
}

export function heading(title, subtitle, ...extras) {
  return h("header.heading", h("div", h("h1", { tabindex: "-1" }, title), subtitle && h("p.quiet", subtitle)), h("div.extras", extras));
}

export function card(title, body, ...extras) {
  return h("section.card", { key: title, "aria-label": title }, h("header", h("h2", title), extras), body);
}

export function notice(tone, ...content) {
  return h("div.notice", { class: tone }, icon(tone), h("div", content.map((part) => (typeof part === "string" ? withLinks(part) : part))));
}

export function empty(title, advice) {
  return h("div.empty", h("strong", title), advice && h("p", prose(advice)));
}

/** What to show in place of a source's data; null if the data is there. */
export function absent(data) {
  if (data === undefined) return h("div.empty.loading", "Loading…");
  return data === null ? empty("Not available", "The message above says why. This page keeps trying.") : null;
}

/** The heading and the explanation for a detail page without a row; null if there is one. */
export function missing(data, noun, id) {
  if (data?.row) return null;
  const advice = "Check the id. The cluster keeps only a limited number of finished entries.";
  return [heading(words(noun), h("code", id)), h("div.card", absent(data) ?? empty(`There is no such ${noun}`, advice))];
}

export function facts(entries) {
  const given = Object.entries(entries).filter(([, value]) => value != null && value !== "" && value !== false && value !== NONE);
  return h("dl.facts", given.map(([name, value]) => h("div", { key: name }, h("dt", name), h("dd", value))));
}

export function block(text, label) {
  return h("pre.block", { tabindex: "0", role: "group", "aria-label": label }, withoutEscapes(text ?? ""));
}

export function tile(label, value, detail, link) {
  return h(link ? "a.tile" : "div.tile", { href: link, key: label }, h("span.quiet", label), h("strong", value ?? NONE), h("span.quiet.small", detail));
}

export function bar(parts, total) {
  const segments = parts.map(([tone, value]) => value > 0 && h("span", { key: tone, class: tone, style: { width: `${(100 * value) / total}%` } }));
  return h("span.bar", { "aria-hidden": "true" }, segments);
}

export function meter(used, total, format = number) {
  if (!total) return null;
  return h("span.meter", h("span", `${format(used)} / ${format(total)}`), bar([["busy", used]], total));
}

export function resourceMeters({ total, available }) {
  const names = Object.keys(total).filter((name) => total[name] > 0 && !name.startsWith("node:"));
  return facts(Object.fromEntries(names.map((name) => [name, meter(total[name] - (available[name] ?? 0), total[name], (value) => amount(name, value))])));
}

/** Task counts by state, reduced to those that a progress bar shows. */
export function tally(...countsByState) {
  const of = (state) => sum(countsByState.map((counts) => counts[state] ?? 0));
  const total = sum(countsByState.flatMap(Object.values));
  const [finished, failed, cancelled, running] = ["FINISHED", "FAILED", "CANCELLED", "RUNNING"].map(of);
  return { total, finished, failed, cancelled, running, pending: total - finished - failed - cancelled - running };
}

/** With `isOpen` more tasks may follow, or would have, so finished ones alone do not fill the bar. */
export function progress({ total, finished, failed, cancelled, running, pending }, isOpen = false) {
  const parts = [["good", finished, "finished"], ["bad", failed, "failed"], ["busy", running, "running"], ["idle", pending, "pending"], ["void", cancelled, "cancelled"]];
  const legend = parts.map(([tone, value, label]) => value > 0 && h("span.key", { key: tone, class: tone }, `${number(value)} ${label} `));
  return h("span.progress", bar(parts, isOpen && finished === total ? total / OPEN_SHARE : total), h("span.legend", legend));
}

export function choice(label, value, options, onchange) {
  const items = options.map(([option, text]) => h("option", { key: option, value: option }, text));
  return h("label.field", { key: label }, h("span", label), h("select", { value, onchange: (event) => onchange(event.target.value) }, items));
}

/** The parameters that narrow a page, each as a button that removes it. */
export function scope(...names) {
  return names.filter((name) => store.params[name]).map((name) => {
    const text = `${words(name.replace("_id", ""))}: ${name === "job_id" ? nameOf("jobs", store.params[name]) : shortId("nodes", store.params[name])}`;
    return h("button.chip", { key: name, "aria-label": `Remove the selection ${text}`, onclick: () => navigate({ [name]: "" }) }, h("span.clamp", text), icon("bad"));
  });
}

/** Names the nodes and processes that are missing from the answers. */
export function gaps(answers) {
  const nodes = new Map(answers.flatMap((answer) => answer?.unanswered ?? []).map((node) => [node.node_id, node]));
  const notes = new Set(answers.flatMap((answer) => [answer?.note ?? [], answer?.silent ?? []].flat()).filter(Boolean));
  const named = [...nodes.values()].slice(0, 20).map((node) => h("li", idLink("nodes", node.node_id), node.hostname && ` on ${node.hostname}`, `: ${node.error}`));
  return [
    nodes.size > 0 && notice("warn", `${count(nodes.size, "node")} did not answer, so this page may be incomplete.`, h("ul", named)),
    [...notes].slice(0, 5).map((note) => notice("warn", note)),
  ];
}

/** A button that asks before it acts. `options` are `{name: label}` of check boxes, whose values `act` receives. */
export function action(label, consequence, act, options = {}) {
  if (store.isViewer) return null;
  const dialog = document.getElementById("dialog");

  function show(error, busy) {
    patch(dialog, h("form", { onsubmit: submit },
      h("h2", { id: "dialog-title" }, `${label}?`),
      h("p", consequence),
      Object.entries(options).map(([name, text]) => h("label.check", h("input", { type: "checkbox", name }), text)),
      h("div", { role: "alert" }, error && notice("bad", error)),
      h("div.buttons",
        h("button", { type: "button", autofocus: true, onclick: () => dialog.close() }, "Go back"),
        h("button.danger", { "aria-disabled": String(Boolean(busy)) }, label))));
  }

  async function submit(event) {
    event.preventDefault();
    if (event.submitter?.ariaDisabled === "true") return;
    const values = Object.fromEntries(Object.keys(options).map((name) => [name, event.target.elements[name].checked]));
    show("", true);
    try {
      await act(values);
      dialog.close();
      refresh();
    } catch (error) {
      show(error.message);
    }
  }

  function open() {
    patch(dialog, []);
    show("");
    dialog.showModal();
  }

  return h("button.danger", { key: label, onclick: open }, label);
}
