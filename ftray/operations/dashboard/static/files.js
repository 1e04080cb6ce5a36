// The card with the files that a job has written. A listing makes the nodes walk the job's folders, so it is not polled.
import { get, request } from "./api.js";
import { h } from "./dom.js";
import { bytes, percent } from "./format.js";
import { card, empty, notice, prose } from "./parts.js";
import { redraw, store } from "./store.js";
import { clamped, column, idColumn, table } from "./table.js";

const FILES_MAX = 10_000;
const SAVE_MS = 60_000;
const NONE = ["No files", "The files that a job writes into its `working_dir` appear here."];

const keyOf = (file) => `${file.copy} ${file.path}`;

/** The files are listed again when the job's `status` changes. */
export function jobFiles(job, status) {
  if (store.isViewer) return card("Files", empty("Not for viewers", "Log in with the cluster’s token to list and download a job’s files."));
  store.local.jobFiles ??= { job, downloads: new Map() };
  const state = store.local.jobFiles;
  if (state.status !== status) {
    state.status = status;
    load(state);
  }
  const { listing, downloads } = state;
  const button = (file) => h("button", {
    onclick: () => download(state, file), "aria-label": `Download ${file.path}`, "aria-disabled": String(downloads.has(keyOf(file))),
  }, downloads.get(keyOf(file)) ?? "Download");
  const problems = [state.error, ...(listing?.problems.slice(0, 5) ?? [])].filter(Boolean);
  return table({
    title: "Files",
    data: listing && { rows: listing.files, total: listing.total },
    remarks: problems.map((text) => notice("warn", prose(text[0].toUpperCase() + text.slice(1)))),
    controls: h("button", { onclick: () => load(state) }, "List again"),
    key: keyOf,
    none: NONE,
    step: 10,
    columns: [
      column("Path", "path", clamped, "text"),
      column("Size", "size_bytes", bytes, "number"),
      idColumn("Written on", "nodes", "origin"),
      column("Save", () => null, (_, file) => button(file), "number"),
    ],
  });
}

async function load(state) {
  const asked = get("api/job_files", { job: state.job, limit: FILES_MAX });
  state.asked = asked;
  const [{ value, reason }] = await Promise.allSettled([asked]);
  if (state.asked !== asked) return;
  Object.assign(state, { listing: value ?? { files: [], problems: [] }, error: reason?.message });
  redraw();
}

/** A plain link would lack the session's key, so the page reads the pieces and hands them to the browser. */
async function download(state, file) {
  const key = keyOf(file);
  if (state.downloads.has(key)) return;
  const show = (share) => {
    state.downloads.set(key, percent(100 * share));
    redraw();
  };
  state.error = "";
  try {
    const url = URL.createObjectURL(await read(state.job, file, show));
    Object.assign(document.createElement("a"), { href: url, download: file.path.split("/").at(-1) }).click();
    setTimeout(() => URL.revokeObjectURL(url), SAVE_MS);
  } catch (error) {
    state.error = `The file ${file.path} was not saved. ${error.message} Try again, or use \`ftray job fetch\`.`;
  }
  state.downloads.delete(key);
  redraw();
}

async function read(job, { node_id, copy, path }, show) {
  const pieces = [];
  let [offset, size, first] = [0, 1, ""];
  while (offset < size) {
    show(offset / size);
    const response = await request("api/job_files/read", { job, node_id, copy, path, offset });
    const piece = await response.blob();
    size = Number(response.headers.get("ftray-size"));
    const stamp = `${size} ${response.headers.get("ftray-modified")}`;
    if (first && (stamp !== first || !piece.size)) throw new Error("The job is still writing it.");
    first = stamp;
    pieces.push(piece);
    offset += piece.size;
  }
  return new Blob(pieces, { type: "application/octet-stream" });
}
