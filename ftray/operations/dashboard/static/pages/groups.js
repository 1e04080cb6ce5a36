import { list, one } from "../api.js";
import { h } from "../dom.js";
import { resources, words } from "../format.js";
import { badge, card, facts, heading, idLink, missing, notice } from "../parts.js";
import { store } from "../store.js";
import { clamped, column, idColumn, table } from "../table.js";
import { actorTable } from "./actors.js";

const placed = (group) => group.bundles.filter((bundle) => bundle.node_id).length;

export default {
  title: "Placement groups",
  sources: () => ({ groups: list("placement_groups") }),
  view: ({ groups }) => [
    heading("Placement groups", "Bundles of resources that are reserved together."),
    table({
      title: "Groups",
      data: groups,
      key: (row) => row.placement_group_id,
      none: ["No placement groups", "Create one with `ftray.util.placement_group(bundles)`."],
      columns: [
        idColumn("Group", "groups", "placement_group_id", ""),
        column("Name", "name", clamped, "text"),
        column("State", "state", (state) => badge(state)),
        column("Strategy", (row) => words(row.strategy), undefined, "minor"),
        column("Placed", placed, (value, row) => `${value} of ${row.bundles.length}`, "number"),
        idColumn("Job", "jobs", "creator_job_id"),
        column("Reason", (row) => row.explanation || row.reason, clamped, "text minor"),
      ],
    }),
  ],
  detail: {
    sources: () => ({ group: one("placement_groups", store.id), actors: list("actors", { placement_group_id: store.id }) }),
    view: ({ group, actors }) => missing(group, "placement group", store.id) ?? [details(group.row), actorTable(actors)],
  },
};

function details(group) {
  return [
    heading(group.name || "Placement group", group.name && "Placement group", badge(group.state)),
    group.reason && notice("warn", group.explanation || group.reason),
    card("Details", facts({
      Id: h("code", group.placement_group_id),
      Strategy: words(group.strategy),
      Lifetime: group.is_detached ? "detached" : "ends with its creator",
      Job: idLink("jobs", group.creator_job_id),
    })),
    table({
      title: "Bundles",
      data: { rows: group.bundles.map((bundle, index) => ({ ...bundle, index })) },
      key: (row) => row.index,
      none: ["No bundles"],
      columns: [
        column("Index", "index", String),
        column("Resources", (row) => resources(row.resources), clamped, "text"),
        column("State", "state", (state) => badge(state, words(state), "idle")),
        idColumn("Node", "nodes", "node_id", ""),
      ],
    }),
  ];
}
