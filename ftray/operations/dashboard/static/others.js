// Remembers the dashboards of the other heads, to link to them when this one no longer answers.
import { get } from "./api.js";
import { h } from "./dom.js";

const FRESH_MS = 30_000;
let others = [];
let askedMs = -Infinity;

/** Call it whenever the page has new data. */
export function rememberOthers() {
  if (document.hidden || performance.now() < askedMs + FRESH_MS) return;
  askedMs = performance.now();
  get("api/dashboards").then(({ dashboards }) => {
    others = dashboards.filter((each) => !each.is_self && /^https?:\/\//.test(each.url));
  }, () => {});
}

export function otherDashboards() {
  const item = ({ url, hostname, reachable }) => h("li", { key: url },
    reachable ? h("a", { href: `${url}/${location.hash}` }, url) : url, reachable ? ` on ${hostname}` : `, which listens only on ${hostname} itself`);
  return others.length > 0 && [" The other heads show the same cluster, after a login:", h("ul", others.map(item))];
}
