// The fault timeline: when each fault struck, what it took with it, and how that was recovered.
import { list, source } from "../api.js";
import { h } from "../dom.js";
import { clock, count, duration, number, sum } from "../format.js";
import { lookUp, withNames } from "../names.js";
import { absent, badge, block, card, choice, empty, heading, icon, idLink, missing, shortId, tile, toneOf, withLinks } from "../parts.js";
import { href, navigate, redraw, setParams, store } from "../store.js";
import { column, idColumn, table } from "../table.js";

const WINDOWS = [["", "All"], ["300", "5 minutes"], ["3600", "1 hour"], ["86400", "24 hours"]];
const OUTCOMES = [["", "All"], ["recovered", "Recovered"], ["recovering", "Recovering"], ["lost", "With losses"]];
const TONES = { recovered: "good", recovering: "warn", lost: "bad" };
const NODE_LANES_MAX = 8;
const JOB_LANES_MAX = 3;
const CARDS_STEP = 20;
const JOB_ID_LENGTH = 8;

function sentence(text) {
  return text.charAt(0).toUpperCase() + text.slice(1);
}

/** Splits a message into what happened and why. */
export function headline(message) {
  const [, what, why] = message.match(/^(.*?)(?:: (.*))?$/s);
  return [sentence(withNames(what)), why];
}

export function outcomeBadge({ state, recovery_s, losses }) {
  if (state === "lost") return badge(state, "Work was lost", TONES[state]);
  if (state === "recovering") return badge(state, "Recovering", TONES[state]);
  const harmless = !losses.length && recovery_s < 0.001;
  return badge(state, harmless ? "Nothing lost" : `Recovered in ${duration(recovery_s)}`, TONES[state]);
}

export default {
  title: "Faults",
  sources: () => ({
    faults: source("api/incidents", { limit: 200, window_s: store.params.window }),
    jobs: list("jobs", {}, 200),
    nodes: list("nodes"),
  }),
  view({ faults, jobs, nodes }) {
    const all = faults?.incidents ?? [];
    const shown = all.filter((each) => !store.params.outcome || each.state === store.params.outcome);
    const limit = store.local.cards ?? CARDS_STEP;
    const more = () => {
      store.local.cards = limit + CARDS_STEP;
      redraw();
    };
    return [
      heading("Faults", "What failed, what was lost with it, and how it was recovered.",
        choice("Period", store.params.window ?? "", WINDOWS, (window) => navigate({ window })),
        choice("Outcome", store.params.outcome ?? "", OUTCOMES, (outcome) => setParams({ outcome }))),
      all.length > 0 && totals(faults),
      shown.length === 0
        ? h("div.card", absent(faults) ?? empty("No faults", store.params.window || store.params.outcome
          ? "None matches the period and the outcome above."
          : "When a worker, node or head dies, this page shows what ftray did about it. To see that, kill a busy worker."))
        : [timeline(shown, faults.now_s, jobs?.rows ?? [], nodes?.rows ?? []), shown.slice(0, limit).map((each) => incidentCard(each, faults.now_s))],
      shown.length > limit && h("button", { onclick: more }, "Show older faults"),
    ];
  },
  detail: {
    sources: () => ({ fault: source(`api/incidents/${encodeURIComponent(store.id)}`) }),
    view: ({ fault }) => missing(fault, "fault", store.id) ?? [
      heading("Fault", clock(fault.row.start_s * 1000)),
      incidentCard(fault.row, fault.now_s, true),
      eventTable(fault.row),
      fault.row.events.filter((each) => each.error?.traceback).slice(0, 1).map((each) => card("Error", block(each.error.traceback, "Traceback"))),
    ],
  },
};

/** The latest faults of a job or a node. */
export function relatedFaults(faults) {
  return faults?.incidents.length > 0 && [h("h2.section", "Faults"), faults.incidents.map((each) => incidentCard(each, faults.now_s))];
}

function totals({ incidents, total }) {
  const losses = incidents.flatMap((each) => each.losses);
  const of = (field) => sum(losses.map((loss) => loss[field]));
  const times = incidents.filter((each) => each.recovery_s >= 0.001).map((each) => each.recovery_s).sort((a, b) => a - b);
  const open = incidents.filter((each) => each.state === "recovering").length;
  return h("div.tiles",
    tile("Faults", number(total), total > incidents.length ? `the latest ${incidents.length} are shown` : `${open} still recovering`),
    tile("Recovered", `${number(of("recovered"))} of ${number(of("lost") - of("released"))}`, "tasks, objects and actors"),
    tile("Lost for good", number(of("failed")), `${number(of("pending"))} still pending`),
    tile("Median recovery", duration(times[times.length >> 1]), times.length > 0 && `longest ${duration(times.at(-1))}`));
}

// --- all faults on the cluster's clock ---

function timeline(incidents, nowS, jobs, nodes) {
  const first = Math.min(...incidents.map((each) => each.start_s));
  const last = Math.max(...incidents.map((each) => each.end_s ?? nowS));
  const margin = Math.max(1, (last - first) * 0.08);
  const [start, end] = [first - margin, last + margin];
  const at = (time) => Math.min(100, Math.max(0, (100 * (time - start)) / (end - start)));
  const span = (from, to) => ({ left: `${at(from)}%`, width: `${at(to) - at(from)}%` });
  const marks = ticks(start, end);
  const lane = (key, label, ...content) => h("div.lane", { key },
    h("div.lane-label", label),
    h("div.track", marks.map((time) => h("span.tick", { style: { left: `${at(time)}%` } })), content));

  const marker = (each) => h("a.marker", {
    key: each.id, class: TONES[each.state], href: href("faults", each.id), style: { left: `${at(each.start_s)}%` },
    title: sentence(withNames(each.title)), "aria-label": `${clock(each.start_s * 1000)}: ${each.title} (${each.state})`,
  }, icon("faults"));
  const nodeLane = ([id, own]) => {
    const node = nodes.find((each) => each.node_id === id);
    const death = node?.state === "DEAD" && own.find((each) => each.fault.startsWith("node:"));
    return lane(id, id ? [node?.is_head_node ? "Head " : "Node ", idLink("nodes", id)] : "Others",
      h("span.life", { style: span(start, death ? death.start_s : end) }),
      own.map((each) => h("span.outage", { class: TONES[each.state], style: span(each.start_s, each.end_s ?? nowS) })),
      own.toReversed().map(marker));
  };
  const affects = (each, job) => job.job_ids.some((id) => each.job_ids.includes(id));
  const jobLane = (job) => {
    const id = job.submission_id || job.job_id;
    return lane(id, ["Job ", idLink("jobs", id)],
      h("span.run", { class: toneOf(job.status), title: job.status, style: span(job.start_time / 1000, job.end_time / 1000 || end) }),
      incidents.filter((each) => affects(each, job)).map((each) => h("span.hit", { class: TONES[each.state], style: span(each.start_s, each.end_s ?? nowS) })));
  };

  const ids = [...new Set(incidents.map((each) => each.node_id))].filter(Boolean).slice(0, NODE_LANES_MAX);
  const byNode = Map.groupBy(incidents.toReversed(), (each) => (ids.includes(each.node_id) ? each.node_id : ""));
  const legend = h("span.legend", OUTCOMES.slice(1).map(([state, label]) => h("span.key", { class: TONES[state] }, label)));
  return card("Timeline", h("div.lanes",
    [...byNode].map(([id, own]) => nodeLane([id, own.toReversed()])),
    jobs.filter((job) => incidents.some((each) => affects(each, job))).slice(0, JOB_LANES_MAX).map(jobLane),
    h("div.lane.scale", h("div"), h("div.track", marks.map((time) => h("span", { style: { left: `${at(time)}%` } }, clock(time * 1000)))))), legend);
}

/** At most five round times, clear of both ends. */
function ticks(start, end) {
  const steps = [1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 900, 1800, 3600, 7200, 21_600, 43_200];
  const step = steps.find((each) => (end - start) / each <= 5) ?? Math.ceil((end - start) / 5 / 86_400) * 86_400;
  const times = Array.from({ length: 6 }, (_, index) => (Math.ceil(start / step) + index) * step);
  return times.filter((time) => Math.min(time - start, end - time) > (end - start) * 0.06);
}

// --- one fault, on its own clock ---

function incidentCard(incident, nowS, detailed = false) {
  const { start_s: start, losses } = incident;
  const length = Math.max(0.001, (incident.end_s ?? nowS) - start);
  const at = (time) => Math.min(100, Math.max(0, (100 * (time - start)) / length));
  const branch = (key, name, lost, outcomes, tone, to, examples) => h("li.branch", { key },
    h("div.lost", icon(name), h("div", h("strong", lost), !detailed && examples)),
    h("div.flow", { class: tone },
      h("span.arrow", { class: to == null && "open", style: { width: `${at(to ?? nowS)}%` } }),
      h("span.took", to == null ? "pending" : duration(to - start))),
    h("div.outcomes", outcomes.map(([own, text]) => h("span.outcome", { class: own }, icon(own === "warn" ? "wait" : own), text))),
    detailed && examples);

  const lossBranch = (loss) => {
    const [lost, outcomes] = loss.summary.split(": ");
    const kinds = Object.keys(loss.outcomes);
    const parts = outcomes.split(", ").map((text, index) => [outcomeTone(kinds[index]), text]);
    const tone = loss.failed ? "bad" : loss.pending ? "warn" : loss.recovered ? "good" : "idle";
    return branch(loss.subject, loss.subject === "drivers" ? "jobs" : loss.subject, lost, parts, tone, loss.end_s, examples(loss, detailed));
  };
  const electionBranch = (event) => branch(event.time_s, "nodes", "Leadership lost", [["good", sentence(headline(event.message)[1] ?? event.message)]], "good", event.until_s);
  const elections = incident.events.filter((each) => each.kind === "leader_changed");
  const [title, cause] = headline(incident.title);
  return h("article.card.incident", { key: incident.id, class: TONES[incident.state] },
    h("header",
      h("span.marker", icon("faults")),
      h("div.what",
        h("h2", detailed ? title : h("a", { href: href("faults", incident.id) }, title)),
        h("span.quiet.small", clock(start * 1000), cause && ` · ${cause}`,
          incident.node_id && [" · node ", idLink("nodes", incident.node_id)],
          jobsOf(incident).slice(0, 3).map((id) => [" · job ", idLink("jobs", id)]))),
      outcomeBadge(incident)),
    losses.length + elections.length > 0 && h("ul.branches", elections.map(electionBranch), losses.map(lossBranch)));
}

/** An id for each job that the fault has hit. A job's drivers and its supervisor have different ones. */
function jobsOf({ job_ids }) {
  return [...new Map(job_ids.map((id) => [lookUp("jobs", id)?.id ?? id, id])).values()];
}

function outcomeTone(kind) {
  if (!kind) return "warn";
  return /_(failed|parked)$/.test(kind) ? "bad" : /_(released|cancelled|removed|again)$/.test(kind) ? "idle" : "good";
}

function examples({ subject, examples: all, lost }, detailed) {
  const page = subject === "drivers" ? "jobs" : subject;
  // The example of a submitted job has its supervisor's id, and the submission's id as its name.
  const link = (each) => (subject === "drivers"
    ? idLink("jobs", each.id.length > JOB_ID_LENGTH ? each.name : each.id)
    : h("a", { href: href(page, each.id), title: each.id }, each.name || shortId(page, each.id)));
  if (!detailed) {
    const distinct = [...new Map(all.map((each) => [each.name, each])).values()];
    return h("div.small.examples", distinct.slice(0, 3).map((each, index) => [index > 0 && ", ", link(each)]));
  }
  return h("ul.small.examples",
    all.map((each) => h("li", link(each), each.name && subject !== "drivers" && h("code.quiet", ` ${shortId(page, each.id)}`),
      each.outcome && h("span.quiet", ` ${each.outcome.split("_")[1]}`, each.node_id && [" on ", idLink("nodes", each.node_id)]))),
    lost > all.length && all.length > 0 && h("li.quiet", `and ${count(lost - all.length, "other")}`));
}

function eventTable({ events, start_s }) {
  const tones = { error: "bad", warning: "warn", info: "idle" };
  return table({
    title: "Events",
    data: { rows: events },
    key: (row) => `${row.time_s} ${row.kind}`,
    none: ["No events"],
    columns: [
      column("After", (row) => row.time_s - start_s, duration, "number"),
      column("Severity", "severity", (severity) => badge(severity, sentence(severity), tones[severity]), "minor"),
      column("Event", (row) => withNames(row.message), (text, row) => h("span.clamp", { title: text }, withLinks(sentence(row.message))), "text"),
      idColumn("Actor", "actors", "actor_id"),
      idColumn("Job", "jobs", "job_id"),
    ],
  });
}
