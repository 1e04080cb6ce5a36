// The frame around the pages: navigation, routing, and the messages about failed requests.
// A page has `sources()`, the data to poll, and `view(data)`. Its `detail` is the page for one id.
import { NO_ANSWER, post } from "./api.js";
import { h, patch } from "./dom.js";
import { nameOf } from "./names.js";
import { otherDashboards, rememberOthers } from "./others.js";
import actors from "./pages/actors.js";
import autoscaler from "./pages/autoscaler.js";
import faults from "./pages/faults.js";
import groups from "./pages/groups.js";
import jobs from "./pages/jobs.js";
import logs from "./pages/logs.js";
import nodes from "./pages/nodes.js";
import objects from "./pages/objects.js";
import overview from "./pages/overview.js";
import stream from "./pages/stream.js";
import tasks from "./pages/tasks.js";
import usage from "./pages/usage.js";
import { empty, gaps, heading, icon, notice, prose } from "./parts.js";
import { changePlace } from "./places.js";
import { href, poll, readRoute, refresh, store } from "./store.js";

const PAGES = new Map(Object.entries({ overview, faults, nodes, autoscaler, jobs, tasks, stream, actors, usage, objects, groups, logs }));
const NOT_FOUND = {
  title: "Not found",
  sources: () => ({}),
  view: () => [heading("Not found"), h("div.card", empty("There is no such page", "Choose one from the navigation."))],
};

function currentPage() {
  const page = PAGES.get(store.page) ?? NOT_FOUND;
  return (store.id && page.detail) || page;
}

function draw() {
  rememberOthers();
  document.title = [nameOf(store.page, store.id).slice(0, 24), (PAGES.get(store.page) ?? NOT_FOUND).title, "ftray"].filter(Boolean).join(" · ");
  const errors = [...new Set(Object.values(store.errors).filter(Boolean))];
  const stale = Object.keys(store.errors).some((name) => store.errors[name] && store.data[name]);
  const link = ([name, page]) => h("a", { href: href(name), "aria-current": name === store.page && "page" }, icon(name), page.title);
  const tool = (name, label, onclick) => h("button.tool", { onclick, title: label, "aria-label": label }, icon(name));
  const [tone, status] = store.paused ? ["idle", "Paused"] : errors.length ? ["bad", "Retrying"] : ["good", "Live"];
  patch(document.getElementById("app"), [
    h("a.skip", { href: location.hash || "#/", onclick: skip }, "Skip to the content"),
    h("header.side",
      h("a.brand", { href: "#/" }, h("img", { src: "static/icon.svg", alt: "", width: 28, height: 28 }), "ftray",
        store.isViewer && h("span.badge.idle", { title: "You are logged in with the viewer token, which changes nothing." }, "Viewer")),
      h("nav", { "aria-label": "Pages" }, [...PAGES].map(link)),
      h("div.tools",
        h("span.key", { class: tone, role: "status" }, status),
        tool(store.paused ? "play" : "pause", store.paused ? "Resume updates" : "Pause updates", togglePause),
        tool("theme", "Switch between light and dark", toggleTheme),
        tool("leave", "Log out", logOut))),
    h("main", { tabindex: "-1", "aria-busy": String(store.names.some((name) => store.data[name] === undefined)) },
      h("div.notices", { role: "status" },
        errors.map((error) => notice("bad", prose(error), stale && " The data below is from before this error.", error === NO_ANSWER && otherDashboards())),
        gaps(Object.values(store.data))),
      h("div.page", { key: `${store.page}/${store.id}` }, currentPage().view(store.data))),
  ]);
}

function skip(event) {
  event.preventDefault();
  document.querySelector("main").focus();
}

function togglePause() {
  store.paused = !store.paused;
  if (!store.paused) refresh();
  draw();
}

function toggleTheme() {
  const root = document.documentElement;
  const dark = root.dataset.theme ? root.dataset.theme === "dark" : matchMedia("(prefers-color-scheme: dark)").matches;
  root.dataset.theme = dark ? "light" : "dark";
  localStorage.setItem("ftray-theme", root.dataset.theme);
}

async function logOut() {
  await Promise.allSettled([post("api/logout")]);
  localStorage.removeItem("ftray-key");
  location.replace("login");
}

function route(event) {
  const before = `${store.page}/${store.id}`;
  const place = changePlace();
  readRoute();
  const moved = before !== `${store.page}/${store.id}`;
  if (moved || place) Object.assign(store, { data: place?.data ?? {}, local: place?.local ?? {} });
  const sources = currentPage().sources();
  store.names = Object.keys(sources).filter((name) => sources[name]);
  document.getElementById("dialog").close();
  poll(sources);
  draw();
  const current = document.querySelector("nav [aria-current]");
  if (current) current.parentNode.scrollLeft = current.offsetLeft - (innerWidth - current.offsetWidth) / 2;
  if (place || (moved && event)) {
    const main = document.querySelector("main");
    ([...main.querySelectorAll("a")].find((link) => link.href === place?.link) ?? main).focus({ preventScroll: true });
    scrollTo(0, place?.top ?? 0);
  }
}

store.onchange = draw;
addEventListener("hashchange", route);
document.addEventListener("visibilitychange", () => !document.hidden && !store.paused && refresh());
route();
