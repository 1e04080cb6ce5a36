// Follows a growing log.
import { painter } from "./ansi.js";
import { h } from "./dom.js";
import { absent, card, empty } from "./parts.js";
import { store } from "./store.js";

const CHARACTERS_MAX = 1_000_000;
const READS_MAX = 8;

/** A source of `{parts, open, trimmed, done, copiedS}`. `read(cursor)` returns `{text, cursor, more, done}`; the first cursor is "". */
export function follower(read) {
  const log = { parts: [], trimmed: false, done: false };
  let [cursor, size, serial] = ["", 0, 0];
  const paint = painter();
  async function load() {
    for (let reads = 0, more = !log.done; more && reads < READS_MAX; reads++) {
      const chunk = await read(cursor);
      [cursor, more, log.done] = [chunk.cursor, chunk.more, chunk.done];
      log.trimmed ||= chunk.trimmed;
      log.copiedS = chunk.copiedS;
      // Each part is an element that never changes, so that new output leaves a selection alone.
      const { ended, open } = paint(chunk.text);
      if (ended.text) log.parts.push({ text: ended.text, element: h("span", { key: serial++ }, ended.children) });
      log.open = { text: open.text, element: h("span", { key: "open" }, open.children) };
      size += ended.text.length;
      while (size > CHARACTERS_MAX && log.parts.length > 1) {
        size -= log.parts.shift().text.length;
        log.trimmed = true;
      }
    }
    return log;
  }
  return Object.assign(load, { periodMs: 700 });
}

/** `command` prints the whole log. */
export function logView(title, log, command) {
  const { local } = store;
  const term = (local.search ?? "").toLowerCase();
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
  const matches = () => parts.map((part) => part.text).join("").split("\n").filter((line) => line.toLowerCase().includes(term));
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
  }, term ? matches().join("\n") || "No line matches the filter." : parts.map((part) => part.element));
  return card(title, [text, log.trimmed && !log.copiedS && h("footer.quiet", h("span", "This is the end of the log. For all of it, run ", h("code", command)))], controls);
}
