// Builds and updates elements. Strings always become text nodes, so a name or key is never parsed as HTML.

const SVG_TAGS = new Set(["svg", "path", "line", "text", "circle"]);

export const byId = (id) => document.getElementById(id);

export function h(tag, attributes, ...children) {
  const element = SVG_TAGS.has(tag)
    ? document.createElementNS("http://www.w3.org/2000/svg", tag)
    : document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) {
    if (value != null) setAttribute(element, name, value);
  }
  element.append(...children.flat(Infinity).filter((child) => child || child === 0));
  return element;
}

/** Make `parent` contain `children`. Existing nodes are reused, which keeps focus, selection and scroll position. */
export function render(parent, ...children) {
  updateChildren(parent, h("div", {}, children));
}

function setAttribute(element, name, value) {
  if (name === "style") element.style.cssText = value; // the content security policy forbids the attribute
  else element.setAttribute(name, value);
}

function updateChildren(parent, model) {
  const wanted = [...model.childNodes];
  const present = [...parent.childNodes];
  wanted.forEach((node, index) => (present[index] ? update(present[index], node) : parent.append(node)));
  present.slice(wanted.length).forEach((node) => node.remove());
}

function update(node, model) {
  if (node.nodeName !== model.nodeName) {
    node.replaceWith(model);
  } else if (node.nodeType === Node.TEXT_NODE) {
    if (node.data !== model.data) node.data = model.data;
  } else {
    for (const name of node.getAttributeNames()) if (!model.hasAttribute(name)) node.removeAttribute(name);
    for (const { name, value } of model.attributes) if (node.getAttribute(name) !== value) setAttribute(node, name, value);
    updateChildren(node, model);
  }
}

export const swatch = (color) => h("span", { class: "swatch", style: `background: ${color}` });

/** Messages of the cluster put commands in backticks. */
export const withCode = (text) => text.split("`").map((part, index) => (index % 2 ? h("code", {}, part) : part));

/** A table. Each column is [title, classes, function from a row to its cell]. */
export function table(columns, rows) {
  const cells = (row) => columns.map(([, classes, cell]) => h("td", { class: classes }, cell(row)));
  return h("table", {},
    h("thead", {}, h("tr", {}, columns.map(([title, classes]) => h("th", { class: classes, scope: "col" }, title)))),
    h("tbody", {}, rows.map((row) => h("tr", {}, cells(row)))));
}
