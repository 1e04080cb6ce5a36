import { request, searchable, source } from "../api.js";
import { h } from "../dom.js";
import { follower, logView } from "../follow.js";
import { bytes, clock } from "../format.js";
import { nameOf } from "../names.js";
import { heading, idLink, notice, scope } from "../parts.js";
import { href, store } from "../store.js";
import { column, table } from "../table.js";

const TAIL_LINES = 2000;

export function workerLogs(node_id, pid) {
  const link = (suffix, label) => h("a.spaced", { href: href("logs", `worker-${pid}.${suffix}`, { node_id }) }, label);
  return node_id && pid ? [link("out", "Output"), link("err", "Errors")] : null;
}

/** Links to the actor or to the tasks of a worker's file. */
function writer({ node_id, pid, actor_id }) {
  if (actor_id) return idLink("actors", actor_id);
  return pid && h("a", { href: href("tasks", "", { node_id, worker_pid: pid }) }, `tasks in process ${pid}`);
}

function fileReader(node_id, file, fromStart) {
  const decoder = new TextDecoder();
  return async (cursor) => {
    const response = await request("api/logs/read", { node_id, file, cursor, lines: cursor || fromStart ? null : TAIL_LINES });
    const header = (name) => response.headers.get(`x-ftray-${name}`);
    const text = decoder.decode(await response.arrayBuffer(), { stream: true });
    const trimmed = header("skipped") === "1" || (!cursor && header("offset") !== "0");
    const copiedS = Number(header("copied"));
    const more = header("more") === "1";
    return { text, cursor: header("cursor"), more, trimmed, copiedS, done: copiedS > 0 && !more };
  };
}

export default {
  title: "Logs",
  sources: () => ({ files: searchable("api/logs", { node_id: store.params.node_id }) }),
  view: ({ files }) => [
    heading("Logs", "The log files of the nodes, and the heads’ copies for dead ones. The output of a submitted job is on its own page.", scope("node_id")),
    table({
      title: "Files",
      data: files && { ...files, rows: files.files },
      key: (row) => `${row.node_id} ${row.file}`,
      none: ["No log files", "A worker gets a file when it first prints."],
      columns: [
        column("File", (row) => `${row.file} ${row.class_name ?? ""} ${nameOf("actors", row.actor_id ?? "")}`, (_, row) => [
          h("a", { href: href("logs", row.file, { node_id: row.node_id }) }, row.file), row.pid && h("div.quiet.small", "of ", writer(row)),
        ]),
        column("Node", "node_id", (id, row) => [idLink("nodes", id), row.copied_s && h("div.quiet.small", "dead; a copy")]),
        column("Host", "hostname", undefined, "minor"),
        column("Size", "size_bytes", bytes, "number"),
        column("Changed", "changed", (seconds) => clock(seconds * 1000), "minor"),
      ],
    }),
  ],
  detail: {
    sources() {
      const [node_id, file] = [store.params.node_id, store.id];
      const log = follower((fromStart) => fileReader(node_id, file, fromStart));
      const pid = file.match(/^worker-(\d+)\./)?.[1];
      return { log, writer: pid && Object.assign(source("api/logs/writer", { node_id, pid }), { periodMs: 10_000 }) };
    },
    view: ({ log, writer: by }) => [
      heading(store.id, ["A log of node ", idLink("nodes", store.params.node_id), by && [by.actor_id ? ", written by the actor " : ", written by ", writer(by)]]),
      log?.copiedS > 0 && notice("warn", `The node is dead. This is the heads’ copy of the end of its log, as of ${clock(log.copiedS * 1000)}. The last seconds before its death may be missing.`),
      logView(log?.copiedS ? "Copy" : "Live log", log, `ftray logs ${store.id} --node ${store.params.node_id?.slice(0, 12)}`),
    ],
  },
};
