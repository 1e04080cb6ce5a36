// Follows a growing log.
import { painter } from "./ansi.js";
import { h } from "./dom.js";
import { absent, card, empty } from "./parts.js";
import { store } from "./store.js";

const CHARACTERS_MAX = 1_000_000;
const READS_MAX = 8;

const searchTerm = () => (store.local.search ?? "").toLowerCase();
const matchingLines = (text, term) => text.split("\n").filter((line) => line.toLowerCase().includes(term)).map((line) => `${line}\n`).join("");

/**
 * A source of `{parts, open, trimmed, done, copiedS}`. If that is only the end of the log, `found` has the filter's lines in all of it.
 * `reader(fromStart)` returns a function from a cursor, at first "", to `{text, cursor, more, done, trimmed}`.
 */
export function follower(reader) {
  const tail = reading(reader(false), "");
  let search;
  async function load() {
    await tail.advance();
    const term = tail.log.trimmed ? searchTerm() : "";
    if (term !== search?.log.term) search = term ? reading(reader(true), term) : undefined;
    await search?.advance();
    return { ...tail.log, found: search?.log };
  }
  return Object.assign(load, { periodMs: 700 });
}

/** With a `term`, only the lines that have it are kept. */
function reading(read, term) {
  const log = { term, parts: [], trimmed: false, done: false, more: true };
  let [cursor, size, serial] = ["", 0, 0];
  const paint = painter();
  async function advance() {
    for (let reads = 0; !log.done && (log.more || !reads) && reads < READS_MAX; reads++) {
      const chunk = await read(cursor);
      [cursor, log.more, log.done] = [chunk.cursor, chunk.more, chunk.done];
      log.trimmed ||= chunk.trimmed;
      log.copiedS = chunk.copiedS;
      // Each part is an element that never changes, so that new output leaves a selection alone.
      const { ended, open } = paint(chunk.text);
      const text = term ? matchingLines(ended.text, term) : ended.text;
      if (text) log.parts.push({ text, element: !term && h("span", { key: serial++ }, ended.children) });
      log.open = { text: open.text, element: h("span", { key: "open" }, open.children) };
      size += text.length;
      while (size > CHARACTERS_MAX && log.parts.length > 1) {
        size -= log.parts.shift().text.length;
        log.trimmed = true;
      }
    }
  }
  return { log, advance };
}

/** `command` prints the whole log. */
export function logView(title, log, command) {
  const { local } = store;
  const term = searchTerm();
  const set = (name, value) => {
    local[name] = value;
    store.onchange();
  };
  const controls = h("div.controls",
    !log?.copiedS && h("label.check", h("input", { type: "checkbox", checked: !local.detached, onchange: (event) => set("detached", !event.target.checked) }), "Follow"),
    h("input", { type: "search", value: local.search ?? "", placeholder: "Filter lines", "aria-label": "Filter lines", oninput: (event) => set("search", event.target.value) }));
  const parts = log ? [...log.parts, log.open].filter((part) => part.text) : [];
  if (!parts.length) {
    return card(title, absent(log) ?? empty("No output", log.done ? "" : "New lines appear here as they are written."));
  }
  const searched = log.found?.term === term ? log.found : log;
  const isSearching = term && log.trimmed && (searched === log || (searched.more && !searched.done));
  const matches = () => matchingLines([...searched.parts, searched.open].map((part) => part.text).join(""), term);
  const text = h("pre.log", {
    tabindex: "0", role: "log", "aria-live": "off", "aria-label": title,
    rendered: (element) => {
      if (!local.detached) element.scrollTop = element.scrollHeight;
      else if (element !== local.log) element.scrollTop = local.scrollTop; // The reader has come back to this page.
      local.log = element;
      local.scrollTop = element.scrollTop;
    },
    onscroll: ({ target }) => {
      const atEnd = target.scrollHeight - target.scrollTop - target.clientHeight < 8;
      const moved = Math.abs(target.scrollTop - local.scrollTop) > 1;
      if (local.detached) local.scrollTop = target.scrollTop;
      if (moved && atEnd === Boolean(local.detached)) set("detached", !atEnd);
    },
  }, term ? matches() || (isSearching ? "" : "No line matches the filter.") : parts.map((part) => part.element));
  const remark = isSearching ? "Searching the whole log…"
    : searched.trimmed && !log.copiedS && [term ? "These are the last matches" : "This is the end of the log", ". For all of it, run ", h("code", command)];
  return card(title, [text, remark && h("footer.quiet", h("span", remark))], controls);
}
