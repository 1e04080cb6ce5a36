import { list, source, summary } from "../api.js";
import { h } from "../dom.js";
import { clock, count, number } from "../format.js";
import { absent, badge, card, empty, heading, notice, progress, resourceMeters, tally, tile, withLinks } from "../parts.js";
import { utilization, utilizationSource } from "../plot.js";
import { href, store } from "../store.js";
import { headline, outcomeBadge } from "./faults.js";
import { byAttention } from "./tasks.js";

const ROWS = 5;
const PROBLEMS_MAX = 3;

export default {
  title: "Overview",
  sources: () => ({
    cluster: source("api/cluster", { brief: 1 }),
    heads: source("api/heads"),
    nodes: list("nodes", { state: "ALIVE" }, 0),
    dead: list("nodes", { state: "DEAD" }, 0),
    jobs: list("jobs", { status: "RUNNING" }, 0),
    tasks: summary("tasks"),
    actors: summary("actors"),
    faults: source("api/incidents", { limit: 30 }),
    samples: utilizationSource(),
  }),
  view: (data) => [
    heading("Overview", "The cluster at a glance.", health(data)),
    problems(data.cluster),
    tiles(data),
    utilization(data.samples, data.faults?.incidents),
    h("div.columns",
      card("Tasks", absent(data.tasks) ?? functions(data.tasks), h("a", { href: href("tasks") }, "All tasks")),
      card("Recent faults", absent(data.faults) ?? faults(data.faults.incidents), h("a", { href: href("faults") }, "Timeline"))),
    waits(data.cluster),
    card("Resources reserved", absent(data.cluster) ?? resourceMeters(data.cluster.cluster.resources)),
  ],
};

function health({ heads, cluster }) {
  if (store.errors.heads || store.errors.cluster) return badge("", "Unknown", "idle");
  if (heads?.problem) return badge("", "No leader", "bad");
  if (!heads || !cluster) return null;
  const [worst] = cluster.problems;
  if (worst?.severity === "error") return badge("", worst.title, "bad");
  const away = heads.heads.filter((head) => head.role === "away").length;
  if (away) return badge("", `${count(away, "head")} down`, "warn");
  if (heads.heads.some((head) => head.disk_full)) return badge("", "A head’s disk is full", "warn");
  if (cluster.unanswered.length) return badge("", `${count(cluster.unanswered.length, "node")} silent`, "warn");
  return worst ? badge("", worst.title, "warn") : badge("", "Healthy", "good");
}

function problems(cluster) {
  return cluster?.problems.slice(0, PROBLEMS_MAX).map(({ severity, title, reason, incident_id }) =>
    notice(severity === "error" ? "bad" : "warn", incident_id && [h("a", { href: href("faults", incident_id) }, title), ": "], reason));
}

function waits(cluster) {
  if (!cluster?.waits.length) return null;
  const rows = cluster.waits.slice(0, ROWS).map((each) => h("li", { key: each.reason }, h("span.reason", withLinks(each.reason))));
  return card("Waiting", h("ul.rows", rows), h("a", { href: href("tasks") }, "All tasks"));
}

function tiles({ heads, nodes, dead, jobs, tasks, actors }) {
  const answering = heads?.heads.filter((head) => head.role !== "away");
  const leader = answering?.find((head) => head.role === "leader");
  const counts = (data) => Object.values(data.summary).map((each) => each.state_counts);
  const work = tasks && tally(...counts(tasks));
  const inState = (state) => counts(actors).reduce((total, each) => total + (each[state] ?? 0), 0);
  return h("div.tiles",
    tile("Nodes alive", nodes && number(nodes.total), dead && `${number(dead.total)} dead`, href("nodes")),
    tile("Heads up", heads && `${answering.length} of ${heads.heads.length}`, heads && (leader ? leader.term ? `term ${leader.term}` : "not replicated" : "no leader"), href("nodes")),
    tile("Jobs running", jobs && number(jobs.total), "drivers and submissions", href("jobs")),
    tile("Tasks running", work && number(work.running), work && `${number(work.pending)} pending`, href("tasks")),
    tile("Actors alive", actors && number(inState("ALIVE")), actors && `${number(inState("RESTARTING"))} restarting${inState("PARKED") ? `, ${number(inState("PARKED"))} parked` : ""}`, href("actors")));
}

function functions({ summary: byName }) {
  const all = Object.entries(byName).map(([name, each]) => ({ name, ...tally(each.state_counts) }));
  if (!all.length) return empty("No tasks yet", 'Run a program with `ftray.init(address="auto")`, or use `ftray job submit`.');
  all.sort(byAttention);
  return h("ul.rows", all.slice(0, ROWS).map((each) =>
    h("li.function", { key: each.name }, h("a.line", { href: href("tasks", "", { name: each.name }), title: each.name }, each.name), progress(each))));
}

function faults(incidents) {
  if (!incidents.length) return empty("No faults", "Crashes and their recovery will appear here.");
  return h("ul.rows", incidents.slice(0, ROWS).map((each) =>
    h("li", { key: each.id },
      h("span", h("a.clamp", { href: href("faults", each.id) }, headline(each.title)[0]), h("span.quiet.small", clock(each.start_s * 1000))),
      outcomeBadge(each))));
}
