import { request, source } from "../api.js";
import { h } from "../dom.js";
import { follower, logView } from "../follow.js";
import { bytes, clock } from "../format.js";
import { heading, idLink, scope } from "../parts.js";
import { href, store } from "../store.js";
import { column, idColumn, table } from "../table.js";

const TAIL_LINES = 2000;

export function workerLogs(node_id, pid) {
  const link = (suffix, label) => h("a.spaced", { href: href("logs", `worker-${pid}.${suffix}`, { node_id }) }, label);
  return node_id && pid ? [link("out", "Output"), link("err", "Errors")] : null;
}

export default {
  title: "Logs",
  sources: () => ({ files: source("api/logs", { node_id: store.params.node_id }) }),
  view: ({ files }) => [
    heading("Logs", "The log files of the live nodes. The output of a submitted job is on its own page.", scope("node_id")),
    table({
      title: "Files",
      data: files && { rows: files.files, total: files.total },
      key: (row) => `${row.node_id} ${row.file}`,
      none: ["No log files", "A worker gets a file when it first prints."],
      columns: [
        column("File", "file", (file, row) => h("a", { href: href("logs", file, { node_id: row.node_id }) }, file)),
        idColumn("Node", "nodes", "node_id", ""),
        column("Host", "hostname", undefined, "minor"),
        column("Size", "size_bytes", bytes, "number"),
        column("Changed", "changed", (seconds) => clock(seconds * 1000), "minor"),
      ],
    }),
  ],
  detail: {
    sources() {
      const [node_id, file] = [store.params.node_id, store.id];
      const decoder = new TextDecoder();
      const log = follower(async (cursor) => {
        const response = await request("api/logs/read", { node_id, file, cursor, lines: cursor ? null : TAIL_LINES });
        const header = (name) => response.headers.get(`x-ftray-${name}`);
        const text = decoder.decode(await response.arrayBuffer(), { stream: true });
        const trimmed = header("skipped") === "1" || (!cursor && header("offset") !== "0");
        return { text, cursor: header("cursor"), more: header("more") === "1", trimmed };
      });
      return { log };
    },
    view: ({ log }) => [
      heading(store.id, ["A log of node ", idLink("nodes", store.params.node_id)]),
      logView("Live log", log, `ftray logs ${store.id} --node ${store.params.node_id?.slice(0, 12)}`),
    ],
  },
};
