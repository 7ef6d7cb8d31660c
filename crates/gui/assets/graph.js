// The service graph. Each zone is a row, and calls run from left to right.

import { get, href } from "./api.js";
import { attrs, button, card, count, empty, h, heading, link, live, search, table, tone, withQuery } from "./dom.js";
import { diagnosis } from "./diagnose.js";

/** The graph draws the busiest calls, and as many idle services as still fit. */
const MAX_EDGES = 60;
const MAX_NODES = 60;
const MAX_ROWS = 100;
const NODE = { width: 168, height: 52 };
const GAP = { x: 190, y: 22, zone: 16, title: 38, margin: 20 };
export const TRAFFIC_INTERVAL_MS = 3000;

const id = (zone, service) => JSON.stringify([zone, service]);
const volume = (edge) => edge.requests + edge.connections + edge.open;
const number = (value) => (value >= 100 ? Math.round(value) : Number(value.toPrecision(2))).toLocaleString("en");
const errorShare = (edge) => (edge.errors ? Math.min(1, edge.errors / (edge.requests || edge.connections || edge.errors)) : 0);
const percent = (edge) => `${number(errorShare(edge) * 100)}%`;
const health = (edge) => (errorShare(edge) >= 0.1 ? "bad" : errorShare(edge) > 0 ? "warn" : "good");
const shorten = (text, length) => (text.length > length ? `${text.slice(0, length - 1)}…` : text);

function rate(edge) {
  if (edge.requests) return `${number(edge.requests)} req/s`;
  return edge.connections ? `${number(edge.connections)} conn/s` : `${number(edge.open)} open`;
}

/** Lists calls, the failing and the busiest first. */
export function callTable(mesh, edges, fallback) {
  const sorted = edges.toSorted((a, b) => errorShare(b) - errorShare(a) || volume(b) - volume(a));
  const cells = (edge) => [
    edge.from, edge.zone, link(edge.to, ["meshes", mesh, "services", edge.to]), rate(edge), h(`span.badge.${health(edge)}`, percent(edge)),
    link("Diagnose", ["meshes", mesh, "diagnose"], { from: edge.from, to: edge.to, zone: edge.zone }),
  ];
  return [
    table(["From", "Zone", "To", "Traffic", "Errors", "Action"], sorted.slice(0, MAX_ROWS), cells, fallback),
    edges.length > MAX_ROWS && h("p.muted", `Showing ${MAX_ROWS} of ${count(edges.length, "call")}.`),
  ];
}

/** Selects the nodes to draw, and connects each call to the zones that receive it. */
function connect(data, edges, isWanted) {
  const known = new Map(data.nodes.map((node) => [id(node.zone, node.service), node]));
  const instances = Map.groupBy(data.nodes, (node) => node.service);
  const nodes = new Map();
  const add = (zone, service) => {
    const key = id(zone, service);
    if (!nodes.has(key)) nodes.set(key, { zone, service, status: "not_available", ...known.get(key), isActive: true });
    return nodes.get(key);
  };
  const priority = (a, b) => errorShare(b) - errorShare(a) || volume(b) - volume(a);
  const links = edges.toSorted(priority).slice(0, MAX_EDGES).flatMap((edge) => {
    const offering = (instances.get(edge.to) ?? [{ zone: "" }]).map((node) => node.zone);
    // Only HTTP responses name their zone. Other traffic prefers the caller's zone.
    const zones = edge.toZones.length ? edge.toZones : offering.includes(edge.zone) ? [edge.zone] : offering;
    const labeled = zones.includes(edge.zone) ? edge.zone : zones[0];
    return zones.map((zone) => ({ edge, from: add(edge.zone, edge.from), to: add(zone, edge.to), hasLabel: zone === labeled }));
  });
  const idle = data.nodes.filter((node) => isWanted(node.service) && !nodes.has(id(node.zone, node.service)));
  const room = Math.max(0, MAX_NODES - nodes.size);
  return { nodes: [...nodes.values(), ...idle.slice(0, room).map((node) => ({ ...node }))], links, omitted: Math.max(0, idle.length - room) };
}

/** Returns the column of each service: the length of the longest chain of calls that reaches it. */
function depths(links) {
  const callers = Map.groupBy(links.map((it) => it.edge).sort((a, b) => a.from.localeCompare(b.from)), (edge) => edge.to);
  const result = new Map();
  const depth = (service) => {
    if (!result.has(service)) {
      // The provisional value ends cycles.
      result.set(service, -1);
      result.set(service, Math.max(-1, ...(callers.get(service) ?? []).map((edge) => depth(edge.from))) + 1);
    }
    return result.get(service);
  };
  [...callers.keys()].sort().forEach(depth);
  return result;
}

/** Sets `x` and `y` of each node, and returns the zones' rows and the size of the drawing. */
function layOut(nodes, links) {
  const depth = depths(links);
  const columns = Math.max(nodes.length > 8 ? 3 : 2, Math.max(0, ...depth.values()) + 1);
  const zones = [...Map.groupBy(nodes, (node) => node.zone)].sort(([a], [b]) => !a - !b || a.localeCompare(b));
  let top = 0;
  const rows = zones.map(([zone, members]) => {
    const used = Array(columns).fill(0);
    const place = (node, column) => {
      node.x = GAP.margin + column * (NODE.width + GAP.x);
      node.y = top + GAP.title + used[column]++ * (NODE.height + GAP.y);
    };
    members.sort((a, b) => a.service.localeCompare(b.service));
    members.filter((node) => node.isActive).forEach((node) => place(node, depth.get(node.service)));
    // Idle services go below the others, where no call crosses them.
    used.fill(Math.max(...used));
    members.filter((node) => !node.isActive).forEach((node, index) => place(node, index % columns));
    const row = { zone, y: top, height: GAP.title + Math.max(...used) * (NODE.height + GAP.y) };
    top += row.height + GAP.zone;
    return row;
  });
  return { rows, width: 2 * GAP.margin + columns * (NODE.width + GAP.x) - GAP.x, height: top - GAP.zone };
}

function drawNode(mesh, { service, status, dataplanes, x, y, zone }) {
  const detail = dataplanes?.total ? `${dataplanes.online} of ${dataplanes.total} online` : zone ? "status unknown" : "outside the mesh";
  const shapes = [
    h("title", `${service}: ${detail}`), h("rect", attrs({ x, y, ...NODE, rx: 8 })),
    h("circle", attrs({ cx: x + 16, cy: y + NODE.height / 2, r: 5 })),
    h("text.name", attrs({ x: x + 30, y: y + 22 }), shorten(service, 18)), h("text.detail", attrs({ x: x + 30, y: y + 39 }), detail),
  ];
  const target = dataplanes && href(["meshes", mesh, "services", service]);
  return h(`svg:a.node.${tone(status)}`, attrs({ href: target, "data-key": id(zone, service) }), shapes);
}

function drawLink(route, { edge, from, to, hasLabel }) {
  const [x1, y1, x2, y2] = [from.x + NODE.width, from.y + NODE.height / 2, to.x - 3, to.y + NODE.height / 2];
  // A call that skips a column, or runs backward, bends around the nodes in between.
  const lift = Math.abs(x2 - x1 - GAP.x) > GAP.x && y1 === y2 ? NODE.height : 0;
  const d = `M${x1},${y1} C${x1 + GAP.x / 2},${y1 + lift} ${x2 - GAP.x / 2},${y2 + lift} ${x2},${y2}`;
  const call = { from: edge.from, to: edge.to, zone: edge.zone };
  const isSelected = Object.entries(call).every(([key, value]) => route.query[key] === value);
  const label = `${edge.from} in ${edge.zone} to ${edge.to}: ${rate(edge)}, ${percent(edge)} errors`;
  // The Bézier weights for three quarters of the way, where the calls of one service have diverged.
  const at = (...points) => [1, 9, 27, 27].reduce((sum, weight, index) => sum + (weight / 64) * points[index], 0);
  const anchor = { x: at(x1, x1 + GAP.x / 2, x2 - GAP.x / 2, x2), y: at(y1, y1 + lift, y2 + lift, y2) - 7 };
  return h(`svg:a.edge.${health(edge)}`, attrs({ href: withQuery(route, call), "aria-label": label, "aria-current": isSelected && "true" }),
    h("title", label), h("path.target", attrs({ d })), h("path.line", attrs({ d, "marker-end": `url(#arrow-${health(edge)})` })),
    hasLabel && h("text", attrs(anchor), rate(edge), edge.errors > 0 && ` · ${percent(edge)}`));
}

function draw(route, mesh, { nodes, links }) {
  const { rows, width, height } = layOut(nodes, links);
  const arrow = (state) => h(`marker.${state}`,
    attrs({ id: `arrow-${state}`, viewBox: "0 0 8 8", refX: 6, refY: 4, markerWidth: 5, markerHeight: 5, orient: "auto" }),
    h("path", attrs({ d: "M0,0 L8,4 L0,8 z" })));
  const zone = (row) => h("g.zone", h("rect", attrs({ x: 0.5, y: row.y + 0.5, width: width - 1, height: row.height - 1, rx: 10 })),
    h("text", attrs({ x: GAP.margin, y: row.y + 24 }), row.zone ? `Zone ${row.zone}` : "External"));
  return h("div.scroll", h(`svg.graph${width < 1500 ? ".fit" : ""}`, attrs({ width, height, viewBox: `0 0 ${width} ${height}`, role: "group", "aria-label": "Service graph" }),
    h("defs", ["good", "warn", "bad"].map(arrow)), rows.map(zone), links.map((it) => drawLink(route, it)), nodes.map((it) => drawNode(mesh, it))));
}

export function graph(route, mesh) {
  const { q, from, to } = route.query;
  const isWanted = (service) => service.includes(route.query.q ?? "");
  const render = (data) => {
    const edges = data.edges.filter((edge) => isWanted(edge.from) || isWanted(edge.to));
    const selection = connect(data, edges, isWanted);
    const gaps = Object.entries(data.unreported).map(([zone, reason]) => h("div.notice.warn", `Traffic from zone ${zone} is missing: ${reason}.`));
    if (!selection.nodes.length) return [gaps, route.query.q ? empty("No matches") : empty("No services", "A service appears when its first proxy connects.")];
    return [
      gaps, draw(route, mesh, selection),
      (selection.omitted > 0 || edges.length > MAX_EDGES) && h("p.muted", "The graph is limited to the failing and the busiest calls. Search to see others."),
      callTable(mesh, edges, empty("No traffic", "Calls appear within seconds, as the proxies report them.")),
    ];
  };
  const panel = from && to && card([`${from} → ${to}`, h("a.close", attrs({ href: href(route.path, { q }), "aria-label": "Close" }), "✕")], diagnosis(mesh, route.query));
  const actions = button("Diagnose a call", ["meshes", mesh, "diagnose"]);
  return [
    heading("Service graph", { subtitle: "Current traffic, as measured by the calling proxies. Select a call to diagnose it.", actions }),
    h(panel ? "div.columns.wide" : "div",
      card(null, search(route, "Search services"), live(() => get(["meshes", mesh, "_graph"]), render, TRAFFIC_INTERVAL_MS)), panel),
  ];
}
