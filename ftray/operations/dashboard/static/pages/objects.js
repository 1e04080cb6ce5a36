import { list, source } from "../api.js";
import { h } from "../dom.js";
import { bytes, number, words } from "../format.js";
import { badge, heading, idLink, tile } from "../parts.js";
import { store } from "../store.js";
import { clamped, column, idColumn, table } from "../table.js";

const TASK_ID_LENGTH = 32;
const PUT_SUFFIX = "ffffffff";

export default {
  title: "Objects",
  sources: () => ({ cluster: source("api/cluster", { brief: 1 }), copies: list("stored_objects"), references: list("objects") }),
  view({ cluster, copies, references }) {
    const usage = cluster?.cluster.store;
    return [
      heading("Objects", "Values in the nodes’ object stores, and the references that keep them alive."),
      h("div.tiles",
        tile("In memory", usage && bytes(usage.used_bytes), usage && `of ${bytes(usage.capacity_bytes)}`),
        tile("Spilled to disk", usage && bytes(usage.spilled_bytes), "read back when needed"),
        tile("Stored copies", copies && number(copies.total), "of large values"),
        tile("References", references && number(references.total), "in drivers and workers")),
      referenceTable(references, "References appear here while a program holds the result of a task or of `ftray.put`."),
      copyTable(copies),
    ];
  },
  detail: {
    sources: () => ({ copies: list("stored_objects", { object_id: store.id }), references: list("objects", { object_id: store.id }) }),
    view: ({ copies, references }) => [
      heading("Object", h("code", store.id), !store.id.endsWith(PUT_SUFFIX) && h("span", "Result of task ", idLink("tasks", store.id.slice(0, TASK_ID_LENGTH)))),
      referenceTable(references, "Nothing refers to this object: it has been freed, or the id is wrong."),
      copyTable(copies),
    ],
  },
};

function referenceTable(data, advice) {
  return table({
    title: "References",
    data,
    step: 15,
    key: (row) => `${row.object_id} ${row.node_id} ${row.pid}`,
    none: ["No references", advice],
    columns: [
      idColumn("Object", "objects", "object_id", ""),
      column("Size", (row) => (row.object_size >= 0 ? row.object_size : null), bytes, "number"),
      column("State", "task_status", (state) => badge(state, { FINISHED: "Ready", FAILED: "Error" }[state] ?? "Pending")),
      data?.rows.some((row) => row.call_site !== "disabled") && column("Created at", "call_site", clamped, "text minor"),
      column("Held as", (row) => words(row.reference_type), undefined, "minor"),
      column("Holder", (row) => `${words(row.type)} ${row.pid}`, undefined, "minor"),
      idColumn("Node", "nodes", "node_id"),
    ].filter(Boolean),
  });
}

function copyTable(data) {
  return table({
    title: "Stored copies",
    data,
    step: 15,
    key: (row) => `${row.object_id} ${row.node_id}`,
    none: ["No stored copies", "Only large values enter an object store."],
    columns: [
      idColumn("Object", "objects", "object_id", ""),
      column("Size", "size", bytes, "number"),
      column("State", "state", (state) => badge(state, words(state), "idle"), "minor"),
      column("Copy", (row) => (row.primary ? "Primary" : "Secondary"), undefined, "minor"),
      idColumn("Node", "nodes", "node_id", ""),
    ],
  });
}
