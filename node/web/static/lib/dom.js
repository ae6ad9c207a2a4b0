// DOM construction and patching. Strings always become text nodes; nothing here parses HTML.

const SVG = new Set(["svg", "path", "rect", "g", "line", "circle", "polyline"]);

// h("a", {href: "#x", onclick: f}, "text", node, ...) creates an element. Children may be nested
// arrays; null, undefined and false are skipped.
export function h(name, props, ...children) {
  const node = SVG.has(name)
    ? document.createElementNS("http://www.w3.org/2000/svg", name)
    : document.createElement(name);
  for (const [key, value] of Object.entries(props ?? {})) {
    if (value === undefined || value === null || value === false) continue;
    if (key.startsWith("on")) {
      node[key] = value;
      (node.handlers ??= []).push(key);
    } else if (key === "style") {
      for (const [property, text] of Object.entries(value)) node.style.setProperty(property, text);
    } else if (key === "value") {
      node.value = value;
    } else {
      node.setAttribute(key, value === true ? "" : value);
    }
  }
  for (const child of children.flat(Infinity)) {
    if (child !== null && child !== undefined && child !== false) node.append(child);
  }
  return node;
}

// Set the children of `parent`. Existing elements are patched in place, which preserves focus,
// selection and scroll position.
export function render(parent, ...children) {
  const wanted = document.createDocumentFragment();
  for (const child of children.flat(Infinity)) {
    if (child !== null && child !== undefined && child !== false) wanted.append(child);
  }
  morphChildren(parent, wanted);
}

function morphChildren(parent, wanted) {
  let old = parent.firstChild;
  for (const next of [...wanted.childNodes]) {
    if (old === null) {
      parent.append(next);
    } else if (old.nodeName !== next.nodeName || old.dataset?.id !== next.dataset?.id) {
      const after = old.nextSibling;
      old.replaceWith(next);
      old = after;
    } else {
      morph(old, next);
      old = old.nextSibling;
    }
  }
  while (old !== null) {
    const after = old.nextSibling;
    old.remove();
    old = after;
  }
}

function morph(old, next) {
  if (old.nodeType === Node.TEXT_NODE) {
    if (old.data !== next.data) old.data = next.data;
    return;
  }
  for (const { name } of [...old.attributes]) {
    if (name !== "style" && !next.hasAttribute(name)) old.removeAttribute(name);
  }
  for (const { name, value } of next.attributes) {
    if (name !== "style" && old.getAttribute(name) !== value) old.setAttribute(name, value);
  }
  if (old.style.cssText !== next.style.cssText) old.style.cssText = next.style.cssText;
  for (const key of old.handlers ?? []) old[key] = null;
  for (const key of next.handlers ?? []) old[key] = next[key];
  old.handlers = next.handlers;
  if ("value" in next && old !== document.activeElement && old.value !== next.value) {
    old.value = next.value;
  }
  if (old.nodeName !== "TEXTAREA") morphChildren(old, next);
}
