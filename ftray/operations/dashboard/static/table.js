// A table that filters and sorts its rows. If it has only a part of them, the cluster does the filtering.
// Its state is in the URL's parameters.
import { h } from "./dom.js";
import { NONE, number } from "./format.js";
import { nameOf, withNames } from "./names.js";
import { absent, card, empty, idLink, stateLabel } from "./parts.js";
import { refresh, setParams, store } from "./store.js";

const ROWS_STEP = 25;
const collator = new Intl.Collator("en", { numeric: true });

/**
 * A column sorts and filters by `value(row)`, or the field of that name, and displays `show(value, row)`.
 * Classes: "minor" is hidden on phones, "number" is right-aligned, "text" wraps, and "name" wraps only if it is long.
 */
export function column(label, value, show = (each) => each, classes = "") {
  return { label, value: typeof value === "string" ? (row) => row[value] : value, show, classes };
}

export function idColumn(label, page, field, classes = "minor") {
  const { value } = column(label, field);
  return column(label, (row) => value(row) && `${nameOf(page, value(row))} ${value(row)}`, (_, row) => idLink(page, value(row)), classes);
}

export function clamped(text) {
  return text && h("span.clamp", { title: text.slice(0, 1000) }, withNames(text.slice(0, 1000)));
}

/** `data` is a source's `{rows, total}`. `none` is the title and the advice to show without rows. */
export function table({ title, data, columns, key, none, controls = [], remarks = [], step = ROWS_STEP }) {
  const name = title.toLowerCase().replace(/\W+/g, "-");
  const text = store.params[`${name}.filter`] ?? "";
  const filter = h("input", {
    type: "search", value: text, placeholder: "Filter", "aria-label": `Filter ${title.toLowerCase()}`,
    oninput: (event) => setParams({ [`${name}.filter`]: event.target.value }),
  });
  if ((data?.searched || data?.total > data?.rows.length) && data.search?.(text)) refresh();
  const hasRows = data?.rows.length > 0 || Boolean(data?.searched);
  const body = absent(data) ?? (hasRows ? contents(name, title, data, columns, key, text, step) : empty(...none));
  return card(title, [remarks.length > 0 && h("div.remarks", { role: "alert" }, remarks), body], h("div.controls", controls, hasRows && filter));
}

function contents(name, title, data, columns, key, text, step) {
  const [, descending, label] = (store.params[`${name}.sort`] ?? "").match(/^(-?)(.*)$/s);
  const sorted = columns.find((each) => each.label === label);
  const partial = data.total > data.rows.length;
  const isSearching = data.search && (partial || data.searched) && data.searched !== text;
  const rows = matching(data.rows, columns, data.searched === text ? "" : text);
  if (sorted) rows.sort((a, b) => compare(sorted.value(a), sorted.value(b), descending ? -1 : 1));
  const shown = rows.slice(0, store.local[name] ?? step);

  const header = (each) => h("th",
    { scope: "col", class: each.classes, "aria-sort": each === sorted && (descending ? "descending" : "ascending") },
    h("button", { onclick: () => setParams({ [`${name}.sort`]: (each === sorted && !descending ? "-" : "") + each.label }) }, each.label));
  const cell = (each, row) => {
    const content = each.show(each.value(row), row);
    return h("td", { class: each.classes }, content || content === 0 ? content : h("span.quiet", NONE));
  };
  const more = () => {
    store.local[name] = shown.length + 4 * ROWS_STEP;
    store.onchange();
  };
  if (isSearching && rows.length === 0) return absent(undefined);
  return [
    rows.length === 0
      ? empty("No row matches the filter", "Change or clear the filter.")
      : h("div.scroll", { tabindex: "0", role: "group", "aria-label": `Table of ${title.toLowerCase()}` },
        h("table",
          h("thead", h("tr", columns.map(header))),
          h("tbody", shown.map((row) => h("tr", { key: key(row) }, columns.map((each) => cell(each, row))))))),
    (shown.length < data.rows.length || partial) && h("footer",
      h("span.quiet", `${number(shown.length)} of ${number(data.total ?? data.rows.length)} shown`,
        partial && `. ${data.search ? "Sorting covers" : "Filtering and sorting cover"} the first ${number(data.rows.length)}.`),
      shown.length < rows.length && h("button", { onclick: more }, "Show more")),
  ];
}

function matching(rows, columns, text) {
  const terms = text.toLowerCase().split(/\s+/).filter(Boolean);
  if (!terms.length) return [...rows];
  return rows.filter((row) => {
    const values = columns.map((each) => each.value(row)).filter((value) => typeof value === "string");
    const all = [...values, stateLabel(row.state), row.pid, row.worker_pid].join(" ").toLowerCase();
    return terms.every((term) => all.includes(term));
  });
}

/** Rows without a value come last in both directions. */
function compare(a, b, direction) {
  const [noA, noB] = [a == null || a === "", b == null || b === ""];
  if (noA || noB) return noA - noB;
  return direction * (typeof a === "number" ? a - b : collator.compare(a, b));
}
