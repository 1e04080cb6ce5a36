// Remembers how each entry of the browser's history was left, so that Back and Forward return to the same place.
// The browser cannot do that itself: when it restores the position, the page has no rows yet.
import { store } from "./store.js";

const PLACES_MAX = 20;

const places = new Map();
let current;

history.scrollRestoration = "manual";

/** Call it when the URL has changed, before the page does. Returns the place to restore, if the entry has one. */
export function changePlace() {
  if (current) places.set(current, { data: { ...store.data }, local: store.local, top: scrollY, link: document.activeElement.href });
  if (places.size > PLACES_MAX) places.delete(places.keys().next().value);
  current = history.state?.place ?? Math.random().toString(36);
  history.replaceState({ place: current }, "");
  const place = places.get(current);
  places.delete(current);
  return place;
}
