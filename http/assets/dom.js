// Elements, tables and dialogs. Strings always become text nodes, never markup.

import { describe } from "./api.js";

export const $ = (id) => document.getElementById(id);

/** Flattens children, and drops those that a condition left empty. */
const present = (children) => children.flat(Infinity).filter((child) => child || child === 0);

export function make(tag, properties = {}, ...children) {
  const element = Object.assign(document.createElement(tag), properties);
  element.append(...present(children));
  return element;
}

export function svg(tag, attributes, ...children) {
  const element = document.createElementNS("http://www.w3.org/2000/svg", tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  element.append(...children);
  return element;
}

function morph(old, fresh) {
  if (old.nodeName !== fresh.nodeName) return old.replaceWith(fresh);
  if (old.nodeType === Node.TEXT_NODE) {
    if (old.data !== fresh.data) old.data = fresh.data;
    return undefined;
  }
  for (const name of old.getAttributeNames()) if (!fresh.hasAttribute(name)) old.removeAttribute(name);
  for (const { name, value } of fresh.attributes) if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  old.onclick = fresh.onclick;
  return patch(old, ...fresh.childNodes);
}

/** Like `replaceChildren`, but reuses elements, so that a refresh keeps the focus and the selection. */
export function patch(parent, ...children) {
  const fresh = present(children).map((child) => (child instanceof Node ? child : new Text(child)));
  const old = [...parent.childNodes];
  fresh.forEach((child, at) => (old[at] ? morph(old[at], child) : parent.append(child)));
  for (const child of old.slice(fresh.length)) child.remove();
}

export const button = (label, onclick, className = "") => make("button", { type: "button", className, onclick }, label);
export const link = (label, href, className = "") => make("a", { href, className }, label);
export const span = (className, ...children) => make("span", { className }, ...children);
export const code = (text) => make("code", {}, text);
/** The node's messages quote names and commands in backticks. */
export const withCode = (message) => message.split("`").map((part, at) => (at % 2 ? code(part) : part));
export const hint = (...children) => make("p", { className: "hint" }, ...children);
/** `mood` is `good`, `warn`, `bad` or empty. */
export const notice = (mood, ...children) => make("p", { className: `notice ${mood}` }, ...children);
/** Shows the node's warning about a listing, if there is one. */
export const incomplete = (warning) => warning && notice("warn", make("b", {}, "Incomplete: "), withCode(warning), ".");
export const state = (mood, text) => span(`state ${mood}`, text);
export const meter = (share, text) => span("share", make("meter", { value: share, ariaHidden: "true" }), text);

export function facts(entries) {
  const given = Object.entries(entries).filter(([, value]) => value || value === 0);
  return make("dl", { className: "facts" }, given.map(([name, value]) => make("div", {}, make("dt", {}, name), make("dd", {}, value))));
}

/**
 * A heading that starts with `#` is that of a column of numbers. A row is an array of cells, or `{ group }` for a
 * subheading. `empty` is shown if there are no rows.
 */
export function table(headings, rows, empty = "") {
  if (rows.length === 0) return make("p", { className: "empty" }, empty);
  const columns = headings.map((text) => ({ label: text.replace(/^#/, ""), className: text.startsWith("#") ? "number" : "" }));
  const cell = (content, at) => {
    const element = make("td", { className: columns[at].className }, content);
    // Narrow screens show each cell under its heading.
    element.dataset.label = columns[at].label;
    return element;
  };
  const row = (cells) => make("tr", {}, cells.group ? make("th", { colSpan: columns.length, scope: "rowgroup" }, cells.group) : cells.map(cell));
  return make("table", {},
    make("thead", {}, make("tr", {}, columns.map(({ label, className }) => make("th", { className, scope: "col" }, label)))),
    make("tbody", {}, rows.map(row)));
}

export function onSubmit(id, handler) {
  $(id).addEventListener("submit", (event) => { event.preventDefault(); handler(); });
}

/** Sets a select's options, each a value or `[value, label]`, and keeps its selection. */
export function offer(select, options) {
  const pairs = options.map((option) => (Array.isArray(option) ? option : [option, option]));
  if (JSON.stringify(pairs) === JSON.stringify(Array.from(select.options, (option) => [option.value, option.text]))) return;
  const chosen = select.value;
  select.replaceChildren(...pairs.map(([value, text]) => new Option(text, value, false, value === chosen)));
}

/** A labelled control: a select if it has `options`, a checkbox if its value is a boolean, otherwise a text field. */
export function field(label, { name, value = "", options, help, ...properties }) {
  const note = help && make("small", {}, help);
  if (typeof value === "boolean") {
    return make("label", { className: "check" }, make("input", { name, type: "checkbox", checked: value, ...properties }), span("", label, note));
  }
  const control = options ? make("select", { name, ...properties }) : make("input", { name, spellcheck: false, autocapitalize: "off", ...properties });
  if (options) offer(control, options);
  control.value = value;
  return make("label", {}, label, control, note);
}

/**
 * Shows a modal dialog. `submit` gets the form's controls; if it throws, the dialog shows the error and keeps the input,
 * and if it returns false, the dialog stays open. Resolves to its result, or to undefined if the user cancels.
 */
export function dialog({ title, body, action, danger = false, cancel = true, submit = () => true }) {
  const error = make("div", { role: "alert" });
  const accept = make("button", { className: `confirm ${danger ? "destructive" : "primary"}` }, action);
  const close = cancel && button("Cancel", () => element.close(), "cancel");
  const form = make("form", { autocomplete: "off" }, make("h2", {}, title), body, error, make("div", { className: "actions" }, close, accept));
  const element = make("dialog", { ariaLabel: title }, form);
  let result;
  // The outcome of a running request must not go unseen.
  element.oncancel = (event) => { if (accept.disabled) event.preventDefault(); };
  const setBusy = (busy) => { for (const control of present([accept, close])) control.disabled = busy; };
  form.onsubmit = async (event) => {
    event.preventDefault();
    setBusy(true);
    patch(error);
    try {
      const outcome = await submit(form.elements);
      if (outcome === false) return;
      result = outcome;
      element.close();
    } catch (failure) {
      patch(error, notice("bad", describe(failure)));
    } finally {
      setBusy(false);
      if (element.open) accept.focus();
    }
  };
  document.body.append(element);
  element.showModal();
  return new Promise((resolve) => { element.onclose = () => { element.remove(); resolve(result); }; });
}

/** Asks before an action that loses something. */
export const confirmed = (title, action, ...body) => dialog({ title, action, body, danger: true });
