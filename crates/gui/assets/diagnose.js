// The diagnosis of a call.

import { get, href, typeOf } from "./api.js";
import { attrs, card, command, empty, h, heading, link, muted, once, prose, statusIcon, time, tone } from "./dom.js";

const HOPS = { dns: "DNS", mtls: "mTLS" };
const VERDICTS = {
  succeeds: "The call would succeed.",
  fails: "The call fails.",
  unknown: "No problem was found, but some hops could not be checked.",
};

/** Links to the policy that a `{type, name, zone}` reference names. */
export function policyLink(mesh, { type, name, zone }) {
  const [text, { path, policy } = {}] = [`${type} ${name}${zone ? ` (zone ${zone})` : ""}`, typeOf(type)];
  if (type === "Mesh") return link(text, ["meshes", name]);
  return policy ? link(text, ["meshes", mesh, "policies", path, name], { zone }) : text;
}

/** Diagnoses a call once. It makes the agents open connections, so it is never repeated automatically. */
export function diagnosis(mesh, { from, to, zone, method, path, headers = "" }) {
  const header = headers.split("\n").filter((line) => line.trim());
  const step = (it) => h("li", statusIcon(it.status), h("div",
    h("strong", HOPS[it.hop] ?? it.hop[0].toUpperCase() + it.hop.slice(1)), h("div", prose(it.message)),
    it.policy && h("div.muted", policyLink(mesh, it.policy), it.changed && [
      `, last changed ${it.changed.who ? `by ${it.changed.who} ` : ""}on `, time(it.changed.at), " in ",
      link(`version ${it.changed.version}`, ["history", it.changed.version], { mesh })]),
    it.fix && h("div.finding", h("strong", "Fix: "), prose(it.fix))));
  const flags = Object.entries({ zone, method, path }).filter(([, value]) => value).map(([flag, value]) => [`--${flag}`, value]);
  return once(() => get(["meshes", mesh, "_diagnose"], { source: from, destination: to, zone, method, path, header }), (result) => [
    h(`div.notice.${tone(result.verdict)}`, attrs({ role: "status" }), h("strong", VERDICTS[result.verdict]),
      result.steps.filter((it) => it.status === "fail").slice(0, 1).map((it) => h("div", prose(it.message)))),
    h("ol.steps", result.steps.map(step)),
    result.unchecked.length > 0 && h("div.small", muted("Not checked:"), h("ul.muted", result.unchecked.map((text) => h("li", text)))),
    command("diagnose", from, to, "--mesh", mesh, flags, header.map((line) => ["--header", line])),
  ]);
}

export function diagnose(route, mesh) {
  const { query } = route;
  const field = (label, name, placeholder, required) =>
    h("label.grow", label, h("input", attrs({ name, placeholder, required, value: query[name], spellcheck: "false" })));
  const onsubmit = (event) => {
    event.preventDefault();
    const target = href(route.path, Object.fromEntries(new FormData(event.target)));
    if (target === location.hash) dispatchEvent(new HashChangeEvent("hashchange"));
    else location.hash = target;
  };
  return [
    heading("Diagnose a call", { subtitle: "Follows a call through DNS, routes, zones, mTLS, permissions and endpoints" }),
    card(null, h("form.fields", attrs({ onsubmit }),
      field("From", "from", "service or proxy", true), field("To", "to", "service, host or URL", true),
      field("Zone of the caller", "zone", "any"), field("Method", "method", "GET"), field("Path", "path", "/"),
      h("label.grow", "Headers", h("textarea", attrs({ name: "headers", rows: 1, placeholder: "name: value" }), query.headers)),
      h("button.primary", "Diagnose"))),
    card(null, query.from && query.to ? diagnosis(mesh, query) : empty("Enter a caller and a destination", "Or select a call in the ",
      link("service graph", ["meshes", mesh, "graph"]), ".")),
  ];
}
