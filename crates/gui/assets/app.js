// Starts the GUI, and shows the view that the URL's fragment selects.

import { STALE, get, href, session, token } from "./api.js";
import { attrs, button, card, command, empty, failure, h, heading, replace, select } from "./dom.js";
import { diagnose } from "./diagnose.js";
import { graph } from "./graph.js";
import { change, history } from "./history.js";
import { overview, zones } from "./overview.js";
import * as resources from "./resources.js";

/** Each `*` matches a path segment, which becomes an argument of the view. */
const VIEWS = {
  "": overview,
  "zones": zones,
  "history": history,
  "history/*": change,
  "meshes": resources.meshes,
  "meshes/*": resources.mesh,
  "meshes/*/graph": graph,
  "meshes/*/diagnose": diagnose,
  "meshes/*/services": resources.services,
  "meshes/*/services/*": resources.service,
  "meshes/*/proxies": resources.proxies,
  "meshes/*/proxies/*": resources.proxy,
  "meshes/*/policies": resources.policies,
  "meshes/*/policies/*/*": resources.policy,
};

const MESH_SECTIONS = { graph: "Service graph", services: "Services", proxies: "Proxies", policies: "Policies", diagnose: "Diagnose" };
const [view, navigation, footer] = ["view", "navigation", "session"].map((id) => document.getElementById(id));
let currentMesh, currentPath;

function parseRoute() {
  const [, path, query] = location.hash.match(/^#?([^?]*)\??(.*)$/);
  try {
    const segments = path.split("/").filter(Boolean).map(decodeURIComponent);
    // A browser would resolve these segments in the URL of a request.
    if (segments.some((segment) => /^\.\.?$/.test(segment))) throw new URIError();
    return { path: segments, query: Object.fromEntries(new URLSearchParams(query)) };
  } catch {
    return { path: ["invalid"], query: {} };
  }
}

function render(route) {
  for (const [pattern, create] of Object.entries(VIEWS)) {
    const expected = pattern.split("/").filter(Boolean);
    if (expected.length === route.path.length && expected.every((part, index) => part === "*" || part === route.path[index])) {
      return create(route, ...route.path.filter((_, index) => expected[index] === "*"));
    }
  }
  return [heading("Page not found"), card(null, empty("This link does not lead to a page.", button("Go to the overview", [])))];
}

function showNavigation({ path }) {
  const section = path[0] === "meshes" && path[2] ? path[2] : path[0] ?? "";
  const item = (id, text, target) => h("a", attrs({ href: href(target), "aria-current": id === section && "page" }), text);
  const names = [...new Set([...session.meshes, currentMesh])].map((name) => [name, name]);
  const switchMesh = (name) => href(["meshes", name, Object.hasOwn(MESH_SECTIONS, section) ? section : "graph"]);
  replace(navigation,
    item("", "Overview", []), item("zones", "Zones", ["zones"]), item("meshes", "Meshes", ["meshes"]), item("history", "History", ["history"]),
    currentMesh && [
      h("label", "Mesh", select("Mesh", names, currentMesh, switchMesh)),
      Object.entries(MESH_SECTIONS).map(([id, text]) => item(id, text, ["meshes", currentMesh, id])),
    ]);
}

function show() {
  const route = parseRoute();
  if (route.path[0] === "meshes" && route.path[1]) currentMesh = route.path[1];
  currentMesh ??= session.meshes.includes("default") ? "default" : session.meshes[0];
  showNavigation(route);
  const keptFocus = replace(view, render(route));
  // Screen readers announce a new page only if the focus moves to it.
  if (currentPath !== undefined && currentPath !== href(route.path) && !keptFocus) {
    view.focus({ preventScroll: true });
    scrollTo(0, 0);
  }
  currentPath = href(route.path);
}

function setTheme(theme) {
  document.documentElement.dataset.theme = theme;
  return theme === "dark" ? "Light theme" : "Dark theme";
}

function showFooter() {
  const preferred = localStorage.getItem("higuma.theme") ?? (matchMedia("(prefers-color-scheme: dark)").matches ? "dark" : "light");
  const toggle = ({ target }) => {
    const theme = document.documentElement.dataset.theme === "dark" ? "light" : "dark";
    localStorage.setItem("higuma.theme", theme);
    target.textContent = setTheme(theme);
  };
  const signOut = () => (token.clear(), location.reload());
  const { server, user } = session;
  footer.replaceChildren(h("div",
    server && [h("p", server.zone ? `Zone ${server.zone}` : "Global control plane"), h("p", `Node ${server.instanceId} · v${server.version.split("+")[0]}`), h("p", user.name)],
    h("button", attrs({ type: "button", id: "theme", onclick: toggle }), setTheme(preferred)),
    token.get() && h("button", attrs({ type: "button", onclick: signOut }), "Sign out")));
}

function signIn(error) {
  token.clear();
  const field = h("input", attrs({ type: "password", name: "token", required: true, autocomplete: "off", pattern: "\\s*[!-~]+\\s*" }));
  const onsubmit = (event) => {
    event.preventDefault();
    token.set(field.value.trim());
    start();
  };
  replace(view, h("div.narrow", heading("Sign in"), card(null, error && failure({ title: error.title, message: error.message }),
    h("form.fields", attrs({ onsubmit }), h("label.grow", "User token", field), h("button.primary", "Sign in")),
    h("p.muted", "The token is kept only in this tab. An administrator can issue one:"),
    command("generate", "user-token", "--name", "ann", "--group", "operators", "--valid-for", "8h"),
    h("p.muted", "As root on the control plane's host, this prints a link that signs you in:"),
    command("gui"))));
  field.focus();
}

/** Keeps the mesh selector current. */
async function loadMeshes() {
  const { items } = await get(["mesh-insights"], { ...STALE, size: 1000 });
  const [before, after] = [session.meshes, items.map((mesh) => mesh.name)];
  session.meshes = after;
  if (before && String(before) !== String(after)) {
    currentMesh ??= after[0];
    showNavigation(parseRoute());
  }
}

/** Takes the token from a link of `higuma gui`, and removes it from the URL. Returns whether there was one. */
function acceptLink() {
  const [, value] = location.hash.match(/^#token=([!-~]+)$/) ?? [];
  if (!value) return false;
  token.set(value);
  window.history.replaceState(null, "", location.pathname);
  return true;
}

async function start() {
  showFooter();
  try {
    session.user = await get(["who-am-i"]);
    if (session.user.groups.includes("mesh-system:unauthenticated")) return signIn();
    const [server, types] = await Promise.all([get([]), get(["_resources"]), loadMeshes()]);
    Object.assign(session, { server, types: types.resources });
  } catch (error) {
    if ([401, 403].includes(error.status)) return signIn(error);
    return replace(view, heading("Higuma"), failure(error), h("button", attrs({ type: "button", onclick: start }), "Try again"));
  }
  showFooter();
  addEventListener("hashchange", show);
  // The views report an unreachable server.
  setInterval(() => document.hidden || loadMeshes().catch(() => {}), 10_000);
  show();
}

document.getElementById("skip").addEventListener("click", () => view.focus());
addEventListener("keydown", (event) => {
  const field = view.querySelector("input[type=search]");
  if (event.key !== "/" || !field || event.target.matches("input, select, textarea")) return;
  event.preventDefault();
  field.focus();
});
addEventListener("hashchange", () => acceptLink() && location.reload());
acceptLink();
start();
