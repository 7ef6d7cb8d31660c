// Building blocks of the views. Strings always become text nodes, so nothing is parsed as markup.

import { href } from "./api.js";

const SVG_TAGS = new Set(["svg", "g", "path", "rect", "circle", "text", "title", "marker", "defs"]);
const PAGE_SIZE = 50;
const REFRESH_MS = 2000;

const present = (children) => children.flat(Infinity).filter((child) => child || child === 0);

/** Creates an element. `tag` may end in `.class` names, and attributes named `on…` are listeners. */
export function h(tag, ...children) {
  const [name, ...classes] = tag.replace("svg:", "").split(".");
  const element = SVG_TAGS.has(name) || tag.startsWith("svg:")
    ? document.createElementNS("http://www.w3.org/2000/svg", name)
    : document.createElement(name);
  if (classes.length) element.classList.add(...classes);
  const attributes = children[0]?.constructor === Attributes ? children.shift() : {};
  for (const [key, value] of Object.entries(attributes)) {
    if (key.startsWith("on")) element.addEventListener(key.slice(2), value);
    else if (value !== false && value != null) element.setAttribute(key, value === true ? "" : value);
  }
  element.append(...present(children));
  return element;
}

// Attributes have their own type, so that an object from the API can never be taken for them.
class Attributes {}
export const attrs = (values) => Object.assign(new Attributes(), values);

export const link = (text, segments, query) => h("a", attrs({ href: href(segments, query) }), text);
export const button = (text, segments, query) => h("a.button", attrs({ href: href(segments, query) }), text);
export const muted = (...children) => h("span.muted", children);
export const empty = (title, ...hint) => h("div.empty", h("strong", title), hint.length > 0 && h("p", hint));
export const card = (title, ...children) => h("section.card", title && h("h2", title), children);
export const count = (number, one, many = `${one}s`) => `${number.toLocaleString("en")} ${number === 1 ? one : many}`;
export const chips = (values) => h("span.chips", values.map((value) => h("span.chip", value)));
/** Formats a message of the API, in which backticks enclose code. */
export const prose = (text) => text.split("`").map((part, index) => (index % 2 ? h("code", part) : part));
export const labels = (map) => chips(Object.entries(map ?? {}).map(([key, value]) => `${key}: ${value}`));

/** Creates the top of a view, and names the browser tab. `trail` are links to its parents. */
export function heading(title, { trail = [], subtitle, actions } = {}) {
  document.title = `${title} · Higuma`;
  return h("header.heading",
    h("div", trail.length > 0 && h("nav.trail", attrs({ "aria-label": "Breadcrumb" }), trail), h("h1", title),
      subtitle && h("p.muted", subtitle)),
    h("div.actions", actions));
}

const TONES = {
  good: ["pass", "online", "succeeds", "leader", "created", "current"],
  warn: ["warning", "partially_degraded", "partially degraded", "draining", "updating", "skipped"],
  bad: ["fail", "fails", "offline", "unreachable", "fenced", "deleted"],
};

/** Returns `good`, `warn`, `bad` or `neutral` for a status of the API. */
export const tone = (status) => Object.keys(TONES).find((key) => TONES[key].includes(status.toLowerCase())) ?? "neutral";

export function badge(status) {
  const text = status === "not_available" ? "unknown" : status.replaceAll("_", " ");
  return h(`span.badge.${tone(status)}`, text[0].toUpperCase() + text.slice(1));
}

export function statusIcon(status) {
  const symbol = { pass: "✓", warning: "!", fail: "✕" }[status] ?? "?";
  return h(`span.icon.${tone(status)}`, attrs({ role: "img", "aria-label": status }), symbol);
}

/** Formats an RFC 3339 time in the browser's time zone. */
export function time(text) {
  const date = new Date(text);
  if (!(date.getFullYear() > 1970)) return muted("–");
  return h("time", attrs({ datetime: text }), date.toLocaleString([], { dateStyle: "medium", timeStyle: "medium" }));
}

/** Creates a table with a row of `cells(item)` for each item, or returns `fallback` if there are none. */
export function table(columns, items, cells, fallback) {
  if (!items.length) return fallback;
  const head = h("tr", columns.map((column) => h("th", attrs({ scope: "col" }), column)));
  const rows = items.map((item) => h("tr", cells(item).map((cell) => h("td", cell))));
  return h("div.scroll", h("table", h("thead", head), h("tbody", rows)));
}

/** Creates a list of names and values. Empty values are omitted. */
export function facts(entries) {
  const shown = Object.entries(entries).filter(([, value]) => present([value]).length);
  return h("dl.facts", shown.map(([name, value]) => h("div", h("dt", name), h("dd", value))));
}

/** Shows a command line with a button that copies it. The words are quoted for a POSIX shell. */
export function command(...words) {
  const quote = (word) => (/^[\w@%+=:,./-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`);
  const text = ["higuma", ...present(words).map(String).map(quote)].join(" ");
  const onclick = ({ target }) =>
    navigator.clipboard.writeText(text).then(() => "Copied", () => "Copy failed").then((result) => (target.textContent = result));
  return h("div.command", h("code", text), navigator.clipboard && h("button", attrs({ type: "button", onclick }), "Copy"));
}

export function failure(error, note) {
  if (error.status === 404 && error.message === "Not found") return empty("Not found", "It does not exist, or it has been deleted.");
  const hint = { 401: "Reload the page to sign in again.", 403: "Sign in with a token that has a role for this." }[error.status];
  const text = [error.message, hint, note].filter(Boolean).map((part) => part.replace(/([^.])$/, "$1.")).join(" ");
  return h("div.notice.bad", attrs({ role: "alert" }), h("strong", error.title ?? "Unexpected error"), " ", text);
}

/** Replaces an element's children, and keeps the keyboard focus on the equivalent control. */
export function replace(parent, ...children) {
  const identity = (element) => element.getAttribute("name") ?? element.dataset.key ?? element.getAttribute("href");
  const focused = parent.contains(document.activeElement) && identity(document.activeElement);
  parent.replaceChildren(...present(children));
  const twin = focused && [...parent.querySelectorAll("a, input, select")].find((it) => identity(it) === focused);
  if (twin) twin.focus({ preventScroll: true });
  if (twin?.type === "search") twin.setSelectionRange(twin.value.length, twin.value.length);
  return Boolean(twin);
}

/**
 * Shows `render(await load())`, and repeats that every `interval` milliseconds while the element is
 * displayed. After a failure, the last result stays, with a notice. An interval of 0 loads once.
 */
export function live(load, render, interval = REFRESH_MS) {
  const notice = h("div");
  const content = h("div", h("p.loading", attrs({ role: "status" }), "Loading…"));
  const root = h("div", attrs({ "aria-busy": "true" }), notice, content);
  let [shown, timer, latest] = [undefined, 0, 0];
  const refresh = async () => {
    const request = ++latest;
    clearTimeout(timer);
    try {
      const data = await load();
      if (request !== latest) return;
      // A search may change what is shown of the same data.
      const text = JSON.stringify([data, root.dataset.search]);
      if (text !== shown) replace(content, render(data));
      shown = text;
      notice.replaceChildren();
    } catch (error) {
      // Only the errors of the API are expected.
      if (error.status === undefined) console.error(error);
      if (request !== latest) return;
      if (shown === undefined) content.replaceChildren();
      const next = failure(error, shown !== undefined && "Showing the last known state");
      if (next.textContent !== notice.textContent) notice.replaceChildren(next);
      if (error.status >= 400 && error.status <= 404) interval = 0;
    }
    root.removeAttribute("aria-busy");
    if (interval) timer = setTimeout(tick, interval);
  };
  const tick = () => root.isConnected && (document.hidden ? (timer = setTimeout(tick, interval)) : refresh());
  root.addEventListener("reload", refresh);
  refresh();
  return root;
}

export const once = (load, render) => live(load, render, 0);

/** Returns the link to the current view with other parameters. */
export const withQuery = (route, changes) => href(route.path, { ...route.query, ...changes });

/** Creates a toolbar with a search field for the parameter `q`. It reloads the `live` element that follows. */
export function search(route, label, ...rest) {
  let timer;
  const apply = (q) => {
    if (!toolbar.isConnected) return;
    history.replaceState(null, "", href(route.path, Object.assign(route.query, { q, offset: "" })));
    toolbar.nextElementSibling.dataset.search = q;
    toolbar.nextElementSibling.dispatchEvent(new Event("reload"));
  };
  const oninput = ({ target }) => {
    clearTimeout(timer);
    timer = setTimeout(apply, 200, target.value);
  };
  const field = h("input", attrs({ type: "search", name: "q", placeholder: label, "aria-label": label, value: route.query.q, oninput }));
  const toolbar = h("div.toolbar", field, rest);
  return toolbar;
}

/** Creates a drop-down list of `[value, text]` options, each of which leads to `target(value)`. */
export function select(name, options, current, target) {
  const onchange = (event) => (location.hash = target(event.target.value));
  return h("select", attrs({ name, "aria-label": name, onchange }),
    options.map(([value, text]) => h("option", attrs({ value, selected: value === current }), text)));
}

/** Returns the API parameters for the current page and search of a list. */
export const page = ({ query }) => ({ size: PAGE_SIZE, offset: Math.max(0, parseInt(query.offset) || 0), name: query.q });

export function pager(route, { total, items }) {
  const { offset } = page(route);
  if (total <= items.length && offset === 0) return null;
  const step = (text, to) => h("a.button", attrs({ href: withQuery(route, { offset: to || "" }), "data-key": text }), text);
  return h("nav.pager", attrs({ "aria-label": "Pages" }),
    muted(items.length ? `${offset + 1}–${offset + items.length} of ${total.toLocaleString("en")}` : `${total} in total`),
    offset > 0 && step("Previous", Math.max(0, offset - PAGE_SIZE)),
    offset + items.length < total && step("Next", offset + items.length));
}

/** Shows one of several `[id, title, render]` panels, selected by the parameter `tab`. */
export function tabs(route, panels) {
  const current = panels.find(([id]) => id === route.query.tab) ?? panels[0];
  const tab = ([id, title]) => h("a", attrs({ href: href(route.path, { tab: id }), "aria-current": id === current[0] && "page" }), title);
  return [h("nav.tabs", attrs({ "aria-label": "Sections" }), panels.map(tab)), current[2]()];
}
