// The change history. The GUI is read-only, so it shows the command for a rollback.

import { STALE, displayName, get, session } from "./api.js";
import { attrs, badge, card, command, empty, facts, h, heading, link, live, muted, once, select, table, time, withQuery } from "./dom.js";
import { diff } from "./yaml.js";

const PAGE_SIZE = 25;

/** Describes a change, such as `updated MeshTimeout defaults and 2 more`. */
export function summary({ changes: [first, ...rest] }) {
  return `${first.operation} ${first.type} ${displayName(first.value ?? first.previous)}${rest.length ? ` and ${rest.length} more` : ""}`;
}

/** Shows a page of the changes under an API path. `mesh` limits the links to what the user may read. */
export function changes(route, path, { mesh, type } = {}) {
  const cells = (it) => [
    link(`#${it.version}`, ["history", it.version], { mesh }), time(it.at), it.who ?? muted("–"),
    [link(summary(it), ["history", it.version], { mesh }), it.reason && h("div.muted.small", it.reason)],
  ];
  const step = (text, before) => h("a.button", attrs({ href: withQuery(route, { before }), "data-key": text }), text);
  const load = () => get([...path, "_history"], { ...STALE, size: PAGE_SIZE, before: route.query.before, type });
  return live(load, ({ items, next, compacted }) => [
    table(["Version", "Time", "User", "Change"], items, cells, empty("No changes", "Changes to meshes, zones and policies appear here.")),
    h("nav.pager", attrs({ "aria-label": "Pages" }),
      !next && compacted > 0 && muted(`Changes up to version ${compacted} are no longer retained.`),
      route.query.before && step("Newest", ""), next && step("Older", new URL(next, location.href).searchParams.get("before"))),
  ]);
}

export function history(route) {
  const { mesh, type } = route.query;
  const filter = (name, key, all, values) =>
    select(name, [["", all], ...values.map((it) => [it, it])], route.query[key], (value) => withQuery(route, { [key]: value, before: "" }));
  const types = session.types.filter((it) => it.policy || /^(Mesh|Zone$)/.test(it.name)).map((it) => it.name).sort();
  return [heading("History", { subtitle: "Every change to meshes, zones and policies" }), card(null,
    h("div.toolbar", filter("Filter by mesh", "mesh", "All meshes", session.meshes), filter("Filter by type", "type", "All types", types)),
    changes(route, mesh ? ["meshes", mesh] : [], { mesh, type }))];
}

export function change(route, text) {
  const [version, { mesh }] = [Number(text), route.query];
  const edit = (it) => card([badge(it.operation), ` ${it.type} ${it.name} `, it.mesh && muted(`in mesh ${it.mesh}`)],
    diff(it.previous, it.value), h("p.muted", "To restore its state before this change:"),
    command("rollback", it.type, it.name, it.mesh && ["--mesh", it.mesh], "--to", version - 1));
  const load = () => get([...(mesh ? ["meshes", mesh] : []), "_history"], { ...STALE, size: 1, before: version + 1 });
  return [heading(`Version ${text}`, { trail: [link("History", ["history"], { mesh })] }), once(load, ({ items: [found] }) => {
    if (found?.version !== version) return card(null, empty("No such change", "The history has no change with this version."));
    return [card(null, facts({ Time: time(found.at), User: found.who, From: found.from, Reason: found.reason })), found.changes.map(edit)];
  })];
}
