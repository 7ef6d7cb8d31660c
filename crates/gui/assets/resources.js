// Lists and details of meshes, services, proxies and policies.

import { STALE, displayName, get, href, session, zoneOf } from "./api.js";
import {
  attrs, badge, button, card, chips, command, count, empty, facts, h, heading, labels, link, live, muted, once, page, pager, replace, search, table, tabs, time,
} from "./dom.js";
import { policyLink } from "./diagnose.js";
import { TRAFFIC_INTERVAL_MS, callTable } from "./graph.js";
import { changes } from "./history.js";
import { flow, yaml } from "./yaml.js";

const LIST_INTERVAL_MS = 5000;
/** Maximum number of lines of an Envoy page, and of outbounds, to display. */
const MAX_LINES = 3000;
const MAX_OUTBOUNDS = 50;

const online = ({ online, total }) => `${online} of ${total} online`;
const proxyLink = (mesh, it) => link(displayName(it), ["meshes", mesh, "proxies", it.name]);
const serviceLink = (mesh, name) => link(name, ["meshes", mesh, "services", name]);
const trail = (mesh, section, text) => [link(mesh, ["meshes", mesh]), section && link(text, ["meshes", mesh, section])];
const separated = (items) => items.map((item, index) => [index > 0 && ", ", item]);
const policyTypes = () => session.types.filter((type) => type.policy).sort((a, b) => a.name.localeCompare(b.name));

/** Shows a searchable, paginated list. */
function list(route, { path, query, columns, cells, none }) {
  const fallback = () => (route.query.q ? empty("No matches", `No name contains “${route.query.q}”.`) : none);
  return [
    search(route, "Search by name"),
    live(() => get(path, { ...STALE, ...page(route), ...query }),
      (found) => [table(columns, found.items, cells, fallback()), pager(route, found)], LIST_INTERVAL_MS),
  ];
}

export function meshes(route) {
  const policies = (it) => Object.values(it.policies).reduce((sum, type) => sum + type.total, 0);
  return [heading("Meshes"), card(null, list(route, {
    path: ["mesh-insights"],
    columns: ["Name", "mTLS", "Services", "Proxies", "Policies"],
    cells: (it) => [link(it.name, ["meshes", it.name]), it.mtlsMode ?? muted("Off"), it.services.total, online(it.dataplanes), policies(it)],
    none: empty("No meshes", "Create one with ", h("code", "higuma apply -f mesh.yaml"), "."),
  }))];
}

export function mesh(route, name) {
  const section = (text, id) => link(text, ["meshes", name, id]);
  const summary = (it) => facts({
    mTLS: it.mtlsMode ?? "Off", Services: section(it.services.total || "0", "services"), Proxies: section(online(it.dataplanes), "proxies"),
    Policies: section(count(Object.values(it.policies).reduce((sum, type) => sum + type.total, 0), "policy", "policies"), "policies"),
    Modified: time(it.modificationTime),
  });
  return [
    heading(name, { trail: [link("Meshes", ["meshes"])], actions: button("Service graph", ["meshes", name, "graph"]) }),
    card(null, live(() => get(["mesh-insights", name], STALE), summary, LIST_INTERVAL_MS)),
    tabs(route, [
      ["manifest", "Manifest", () => card(null, live(() => get(["meshes", name], STALE), yaml))],
      ["history", "History", () => card(null, changes(route, ["meshes", name], { mesh: name }))],
    ]),
  ];
}

export function services(route, mesh) {
  return [heading("Services", { trail: trail(mesh) }), card(null, list(route, {
    path: ["meshes", mesh, "service-insights"],
    columns: ["Name", "Status", "Proxies", "Zones", "Protocol", "Type"],
    cells: (it) => [serviceLink(mesh, it.name), badge(it.status), online(it.dataplanes), chips(it.zones), it.protocols.join(", "), it.serviceType],
    none: empty("No services", "Start one with ", h("code", "higuma dp run --service api --port 8080"), "."),
  }))];
}

export function service(route, mesh, name) {
  const summary = (it) => facts({
    Status: badge(it.status), Proxies: online(it.dataplanes), Zones: it.zones.length > 0 && chips(it.zones), Protocol: it.protocols.join(", "), Type: it.serviceType,
  });
  const calls = ({ edges }) => callTable(mesh, edges.filter((edge) => [edge.from, edge.to].includes(name)), empty("No traffic", "No proxy reports calls from or to this service."));
  const actions = [button("Show in graph", ["meshes", mesh, "graph"], { q: name }), button("Diagnose", ["meshes", mesh, "diagnose"], { to: name })];
  return [
    heading(name, { trail: trail(mesh, "services", "Services"), actions }),
    card(null, live(() => get(["meshes", mesh, "service-insights", name], STALE), summary, LIST_INTERVAL_MS)),
    card("Traffic", live(() => get(["meshes", mesh, "_graph"]), calls, TRAFFIC_INTERVAL_MS)),
    card("Proxies", proxyList(route, mesh, { service: name })),
  ];
}

function listeners({ dataplane: { networking = {} } }) {
  return [...(networking.inbound ?? []), ...(networking.gateway ? [networking.gateway] : [])];
}

function servicesOf(mesh, proxy) {
  const names = new Set(listeners(proxy).map((it) => it.tags?.["kuma.io/service"]).filter(Boolean));
  return separated([...names].map((name) => serviceLink(mesh, name)));
}

const status = ({ higuma }) => [badge(higuma.status), higuma.reason && h("div.muted.small", higuma.reason)];
const configuration = ({ higuma }) => (higuma.upToDate === null ? muted("–") : badge(higuma.upToDate ? "current" : "updating"));

function proxyList(route, mesh, query) {
  return list(route, {
    path: ["meshes", mesh, "dataplanes", "_overview"],
    query,
    columns: ["Name", "Services", "Zone", "Address", "Status", "Configuration"],
    cells: (it) => [proxyLink(mesh, it), servicesOf(mesh, it), zoneOf(it), h("code", it.dataplane.networking?.address), status(it), configuration(it)],
    none: empty("No proxies", "Start one with ", h("code", "higuma dp run"), ", or enable sidecar injection for a Kubernetes namespace."),
  });
}

export const proxies = (route, mesh) => [heading("Proxies", { trail: trail(mesh) }), card(null, proxyList(route, mesh))];

export function proxy(route, mesh, name) {
  const path = ["meshes", mesh, "dataplanes", name];
  const titled = (text) => heading(text, { trail: trail(mesh, "proxies", "Proxies"), actions: button("Diagnose a call", ["meshes", mesh, "diagnose"], { from: name }) });
  const title = h("div", titled(name));
  const summary = (it) => {
    const [insight, last] = [it.dataplaneInsight, it.dataplaneInsight?.subscriptions?.at(-1)];
    replace(title, titled(displayName(it)));
    return card(null, facts({
      Status: status(it), Configuration: configuration(it), Services: servicesOf(mesh, it), Zone: zoneOf(it),
      Address: h("code", it.dataplane.networking?.address), Envoy: last?.version?.envoy?.version, Connected: last && time(last.connectTime),
      "Certificate expires": insight?.mTLS && time(insight.mTLS.certificateExpirationTime),
    }), listeners(it).map((listener) => h("p", labels(listener.tags))), it.higuma.faults?.map((fault) => h("div.notice.warn", fault)));
  };
  const envoy = (segment) => () => card(null, search(route, "Filter lines"), once(() => get([...path, segment]), (body) => {
    const text = typeof body === "string" ? body : JSON.stringify(body, null, 2);
    const lines = text.split("\n").filter((line) => line.includes(route.query.q ?? ""));
    return [
      lines.length ? h("pre", attrs({ tabindex: 0 }), lines.slice(0, MAX_LINES).join("\n")) : empty("No matches"),
      lines.length > MAX_LINES && h("p.muted", `Showing ${MAX_LINES} of ${count(lines.length, "line")}. For all of them, run:`),
      command("inspect", "dataplane", name, "--mesh", mesh, "--type", segment === "xds" ? "config-dump" : segment),
    ];
  }));
  const manifest = ({ dataplane, name, labels }) => yaml({ type: "Dataplane", mesh, name, labels, ...dataplane });
  return [title, live(() => get([...path, "_overview"], STALE), summary, LIST_INTERVAL_MS), tabs(route, [
    ["settings", "Effective settings", () => settings(route, mesh, path)],
    ["manifest", "Manifest", () => card(null, once(() => get([...path, "_overview"], STALE), manifest))],
    ["config", "Envoy configuration", envoy("xds")], ["clusters", "Clusters", envoy("clusters")], ["stats", "Statistics", envoy("stats")],
  ])];
}

/** Shows each setting of a proxy with the policy that set it. Listeners with equal settings share a table. */
function settings(route, mesh, path) {
  const scope = ({ client, route }) => (client ? `from ${flow(client.tags ?? client)}` : route ? `route ${route.name} ${flow(route.matches)}` : "all");
  const body = ({ settings, notes, mtls }) => [
    table(["Setting", "Value", "Traffic", "Origin"], settings.flatMap((it) => it.fields.map((field) => [it, field])),
      ([it, field]) => [h("code", field.path), h("code", flow(field.value)), scope(it), policyLink(mesh, field.policy)], h("p.muted", "No policy applies.")),
    mtls !== undefined && h("p.muted", mtls ? "Clients that no permission allows are denied." : "Permissions are not enforced, because this inbound has no mTLS."),
    notes.map((note) => h("p", badge(note.status), " ", policyLink(mesh, note.policy), `: ${note.message}`)),
  ];
  const name = (it) => it.service + (it.port ? `:${it.port}` : it.tags ? ` ${flow(it.tags)}` : "");
  const groups = (title, all) => {
    const matching = all.filter((it) => it.service.includes(route.query.q ?? ""));
    const equal = [...Map.groupBy(matching, (it) => JSON.stringify([it.settings, it.notes, it.mtls])).values()];
    const names = (group) => group.slice(0, 8).map(name).join(", ") + (group.length > 8 ? ` and ${group.length - 8} more` : "");
    return [
      equal.slice(0, MAX_OUTBOUNDS).map((group) => [h("h3", `${title} `, muted(names(group))), body(group[0])]),
      equal.length > MAX_OUTBOUNDS && h("p.muted", "There are more outbounds. Search to see them."),
    ];
  };
  return card(null, search(route, "Search services", muted("Settings that are not listed have their defaults.")),
    live(async () => (await get([...path, "_rules"], STALE)).higuma, ({ proxy, inbounds, outbounds, problems }) => [
      problems.map((problem) => h("div.notice.warn", problem)),
      proxy.settings.length + proxy.notes.length > 0 && [h("h3", "Whole proxy"), body(proxy)],
      groups("Inbound", inbounds), groups("Outbound", outbounds),
    ], LIST_INTERVAL_MS));
}

const isShadow = (policy) => policy.labels?.["kuma.io/effect"] === "shadow";

function targets({ spec, destinations, selectors }) {
  const describe = ({ kind, name, tags, labels }) => [kind, name, (tags ?? labels) && flow(tags ?? labels)].filter(Boolean).join(" ");
  return spec ? describe(spec.targetRef ?? { kind: "Mesh" }) : (destinations ?? selectors ?? []).map((it) => flow(it.match)).join(", ");
}

export function policies(route, mesh) {
  const render = (insight) => {
    const total = (type) => insight.policies[type.name]?.total ?? 0;
    const types = policyTypes().sort((a, b) => !total(a) - !total(b));
    const current = types.find((type) => type.path === route.query.type) ?? types[0];
    const item = (type) => h(total(type) ? "a" : "a.muted", attrs({ href: href(route.path, { type: type.path }), "aria-current": type === current && "page" }),
      type.name, h("span.chip", total(type)));
    const target = (it) => ["meshes", mesh, "policies", current.path, it.name];
    return h("div.master", h("nav.card.types", attrs({ "aria-label": "Policy types" }), types.map(item)), card(current.name, list(route, {
      path: ["meshes", mesh, current.path],
      columns: ["Name", "Selects", "Owner", "Modified"],
      cells: (it) => [[link(displayName(it), target(it)), " ", isShadow(it) && badge("shadow")], targets(it), zoneOf(it) ? `Zone ${zoneOf(it)}` : "Global", time(it.modificationTime)],
      none: empty(`No ${current.name} in this mesh`, "To see its fields, run ", h("code", `higuma explain ${current.name.toLowerCase()}`), "."),
    })));
  };
  return [heading("Policies", { trail: trail(mesh) }), live(async () => ({ policies: (await get(["mesh-insights", mesh], STALE)).policies }), render, LIST_INTERVAL_MS)];
}

export function policy(route, mesh, type, name) {
  // Links from settings have the name at the owner, under which a synced copy is not stored.
  const load = async () => {
    const all = ["meshes", mesh, type];
    const { items } = await get(all, { ...STALE, name, size: 1000 });
    const named = items.filter((it) => it.name === name || displayName(it) === name);
    return named.find((it) => zoneOf(it) === (route.query.zone ?? "")) ?? named[0] ?? get([...all, name], STALE);
  };
  const kind = session.types.find((it) => it.path === type)?.name ?? type;
  const titled = (text) => heading(text, { trail: [trail(mesh, "policies", "Policies"), link(kind, ["meshes", mesh, "policies"], { type })] });
  const title = h("div", titled(name));
  const render = (it) => {
    replace(title, titled(displayName(it)));
    const path = ["meshes", mesh, type, it.name];
    const parts = (attachments) => chips(attachments.slice(0, 12).map((part) => `${part.type} ${part.service ?? ""}`).concat(attachments.length > 12 ? "…" : []));
    const selected = () => card(null, list(route, {
      path: [...path, "dataplanes"],
      columns: ["Proxy", "Zone", "Applies to"],
      cells: ({ dataplane, displayName, attachments }) => [link(displayName, ["meshes", mesh, "proxies", dataplane.name]), dataplane.zone, parts(attachments)],
      none: empty("This policy selects no proxy", "Check its target against the tags of the proxies."),
    }));
    const stored = { ...route, path: ["meshes", mesh, "policies", type, it.name] };
    return [
      card(null, facts({
        Selects: targets(it), Owner: zoneOf(it) ? `Zone ${zoneOf(it)}` : "Global control plane", Effect: isShadow(it) ? badge("shadow") : "Enforced",
        Created: time(it.creationTime), Modified: time(it.modificationTime),
      })),
      tabs(stored, [
        ["manifest", "Manifest", () => card(null, yaml(it))], ["proxies", "Selected proxies", selected],
        ["history", "History", () => card(null, changes(route, path, { mesh }))],
      ]),
    ];
  };
  return [title, live(load, render, LIST_INTERVAL_MS)];
}
