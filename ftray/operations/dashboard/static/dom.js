// Describes elements with `h`, and updates the document in place, which keeps focus, selection and scroll positions.
// Strings only ever become text nodes and attribute values: nothing here parses markup.

const SVG_TAGS = new Set(["svg", "path", "line"]);
// biome-ignore lint/suspicious/noControlCharactersInRegex: It looks for them.
const INVISIBLE = /[\x00-\x08\x0b-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069]/g;

/** Shows terminal codes and direction overrides instead of hiding or obeying them. */
function visible(text) {
  return text.replace(INVISIBLE, (character) => {
    const code = character.charCodeAt(0);
    return code < 0x100 ? `\\x${code.toString(16).padStart(2, "0")}` : `\\u${code.toString(16)}`;
  });
}

/**
 * `h("a.quiet", {href}, "text")`; the properties are optional. `key` identifies an element among its siblings,
 * `on...` are event handlers, and `rendered(element)` runs after each update.
 */
export function h(selector, ...children) {
  const [tag, ...classes] = selector.split(".");
  const first = children[0];
  const hasProps = first?.constructor === Object && !(first.tag && first.props);
  const props = hasProps ? { ...children.shift() } : {};
  props.class = [...classes, props.class].filter(Boolean).join(" ") || null;
  return { tag, props, children, key: `${selector} ${props.key ?? ""}` };
}

export function patch(parent, children) {
  const wanted = [children].flat(Infinity).filter((child) => child != null && child !== false && child !== "");
  const existing = new Map();
  for (const node of parent.childNodes) {
    const key = node.description?.key ?? "";
    existing.has(key) ? existing.get(key).push(node) : existing.set(key, [node]);
  }
  const nodes = wanted.map((child) => existing.get(child.tag ? child.key : "")?.shift() ?? create(child));
  for (const unused of [...existing.values()].flat()) unused.remove();
  let next = parent.firstChild;
  nodes.forEach((node, index) => {
    // Moving an element would take its focus away, so its siblings move around it.
    if (node === next || (node.parentNode && node.contains(document.activeElement))) next = node.nextSibling;
    else parent.insertBefore(node, next);
    update(node, wanted[index]);
  });
}

function create(child) {
  if (!child.tag) return document.createTextNode("");
  return SVG_TAGS.has(child.tag)
    ? document.createElementNS("http://www.w3.org/2000/svg", child.tag)
    : document.createElement(child.tag);
}

function update(node, child) {
  if (node.description === child) return;
  if (!child.tag) {
    const text = visible(String(child));
    if (node.data !== text) node.data = text;
    return;
  }
  const before = node.description?.props ?? {};
  node.description = child;
  patch(node, child.children);
  for (const name in { ...before, ...child.props }) {
    const value = child.props[name];
    if (name === "key" || name === "rendered") continue;
    if (name.startsWith("on")) node[name] = value;
    else if (name === "style") Object.assign(node.style, value);
    else if (name === "value" || name === "checked") {
      if (node[name] !== value) node[name] = value;
    } else if (value === before[name]) continue;
    else if (value == null || value === false) node.removeAttribute(name);
    else node.setAttribute(name, value === true ? "" : value);
  }
  child.props.rendered?.(node);
}
