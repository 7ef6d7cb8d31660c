// The overview and the zones.

import { STALE, displayName, get, session, zoneOf } from "./api.js";
import { attrs, badge, card, count, empty, h, heading, link, live, muted, page, pager, prose, search, statusIcon, table, tabs, time, tone } from "./dom.js";
import { summary } from "./history.js";

const CHECK_INTERVAL_MS = 5000;

export function overview() {
  const subtitle = session.server.zone ? `Zone ${session.server.zone}, as its own control plane sees it` : "All zones, updating live";
  return [
    heading("Overview", { subtitle }),
    live(() => get(["mesh-insights"], { ...STALE, size: 1000 }), totals, CHECK_INTERVAL_MS),
    h("div.columns",
      h("div",
        card("Raft members", live(() => get(["_cluster"]), members, 1000)),
        card("Zones and propagation", live(loadProgress, progress, 1000))),
      card("Checks", live(() => get(["_check"]), checks, CHECK_INTERVAL_MS))),
  ];
}

function totals({ total, items }) {
  const sum = (value) => items.reduce((result, mesh) => result + value(mesh), 0);
  const [online, all] = [sum((mesh) => mesh.dataplanes.online), sum((mesh) => mesh.dataplanes.total)];
  const policies = sum((mesh) => Object.values(mesh.policies).reduce((result, type) => result + type.total, 0));
  const tile = (label, value, section, state = "neutral") => {
    const target = section && total === 1 ? ["meshes", items[0].name, section] : ["meshes"];
    return h(`div.card.tile.${state}`, link([h("strong", value.toLocaleString("en")), muted(label)], target));
  };
  return h("div.tiles",
    tile("Meshes", total), tile("Services", sum((mesh) => mesh.services.total), "services"),
    tile("Proxies online", `${online} / ${all}`, "proxies", online === all ? "neutral" : "warn"), tile("Policies", policies, "policies"));
}

function milliseconds(value) {
  if (value === null) return "–";
  return value < 1 ? "<1\u00a0ms" : `${Math.round(value)}\u00a0ms`;
}

function faultTolerance({ leader, failureTolerance, members }) {
  if (leader === null || failureTolerance === null) {
    const title = leader === null ? "No leader." : "No quorum.";
    return h("div.notice.bad", h("strong", title), " Changes are rejected; proxies keep their configuration.");
  }
  const summary = `Tolerates ${count(failureTolerance, "failure")}.`;
  if (failureTolerance === 0 && members.length > 1) {
    return h("div.notice.warn", h("strong", summary), " Changes stop if another member fails.");
  }
  return h("p.muted", summary);
}

function members(cluster) {
  const cells = (member) => [
    [`Node ${member.id}`, member.id === cluster.node && muted(" (this)")],
    [badge(member.role), (member.error ?? member.problem) && h("div.muted.small", member.error ?? member.problem)],
    h("code.address", member.address), member.version ?? "–", member.lag ?? "–",
    milliseconds(member.roundTripMs), milliseconds(member.syncMs),
  ];
  return [
    faultTolerance(cluster),
    table(["Member", "Role", "Address", "Version", "Lag", "Round trip", "Sync"], cluster.members, cells),
  ];
}

async function loadProgress() {
  const [report, history] = await Promise.all([get(["_progress"]), get(["_history"], { ...STALE, size: 1 })]);
  // The age of a report differs each time, and is not displayed.
  for (const zone of Object.values(report.zones)) delete zone.ageMs;
  return { ...report, latest: history.items[0] };
}

function progress({ zones, unreported, latest }) {
  const cells = ([name, zone]) => {
    if (zone.reason !== undefined) return [name, badge(zone.online ? "unknown" : "offline"), muted(zone.reason)];
    const state = zone.fenced ? "fenced" : zone.upToDate ? "current" : "updating";
    const [done, all] = [zone.proxies - zone.behind, zone.proxies + zone.silent];
    const [laggard] = zone.laggards.filter((it) => it.reason);
    const problem = zone.fenced ?? zone.rejected ?? zone.pending ?? (laggard && `${laggard.name}: ${laggard.reason}`);
    return [name, badge(state), [
      h("div.meter", h(`progress.${tone(state)}`, attrs({ value: all ? done : 1, max: all || 1, "aria-label": `Progress of ${name}` })),
        muted(`${done} of ${count(all, "proxy", "proxies")}`)),
      zone.silent > 0 && h("div.muted.small", `${zone.silent} not responding`), problem && h("div.muted.small", problem),
    ]];
  };
  const all = Object.entries({ ...zones, ...unreported }).sort(([a], [b]) => a.localeCompare(b));
  return [
    latest && h("p.latest", muted("Latest change: "), link(summary(latest), ["history", latest.version]), " ",
      muted(latest.who && `by ${latest.who}, `, time(latest.at))),
    table(["Zone", "State", "Configuration applied"], all, cells, empty("No zones", "A zone appears when its control plane first connects.")),
  ];
}

function checks({ checks }) {
  const finding = (it) => h("div.finding", prose(it.message), it.fix && h("div.muted", "Fix: ", prose(it.fix)));
  return h("ul.steps", checks.map((check) => h("li", statusIcon(check.status), h("div.sentence", check.description, check.findings.map(finding)))));
}

export function zones(route) {
  const status = ({ higuma }) => [badge(higuma.status), higuma.reason && h("div.muted.small", higuma.reason)];
  const list = (path, columns, cells, none) => () => card(null,
    search(route, "Search by name"),
    live(() => get([path, "_overview"], { ...STALE, ...page(route) }), (found) => [
      table(columns, found.items, cells, route.query.q ? empty("No matches") : none), pager(route, found)]));
  const zone = (it) => {
    const last = it.zoneInsight?.subscriptions?.at(-1);
    return [it.name, status(it), it.higuma.version ?? "–", last?.version?.kumaCp?.version ?? "–", time(last?.connectTime)];
  };
  const proxy = (it) => {
    const { address, port, advertisedAddress, advertisedPort } = (it.zoneIngress ?? it.zoneEgress).networking ?? {};
    return [displayName(it), zoneOf(it), status(it), h("code", `${advertisedAddress ?? address}:${advertisedPort ?? port}`)];
  };
  const columns = ["Name", "Zone", "Status", "Address"];
  const noZones = session.server.zone ? "Only the global control plane lists zones." : "A zone appears when its control plane first connects.";
  return [heading("Zones"), tabs(route, [
    ["zones", "Control planes", list("zones", ["Name", "Status", "Applied version", "Higuma", "Connected"], zone, empty("No zones", noZones))],
    ["ingresses", "Ingresses", list("zoneingresses", columns, proxy, empty("No ingresses", "A zone needs an ingress to receive calls from other zones."))],
    ["egresses", "Egresses", list("zoneegresses", columns, proxy, empty("No egresses", "An egress is optional. It carries the calls that leave a zone."))],
  ])];
}
