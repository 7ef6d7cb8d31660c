// The REST API client. Its types are in /openapi.json.

const TIMEOUT_MS = 20_000;

/** Reads the local state of the serving node, which works without a leader. */
export const STALE = { consistency: "stale" };

/** What the GUI learned at startup: `user`, `server`, `meshes` (names) and `types`. */
export const session = {};

/** The user token. It lasts as long as the browser tab, and is never sent as a cookie. */
export const token = {
  get: () => sessionStorage.getItem("higuma.token"),
  set: (value) => sessionStorage.setItem("higuma.token", value),
  clear: () => sessionStorage.removeItem("higuma.token"),
};

/** A failed request. `status` is 0 if there was no response. */
export class ApiError extends Error {
  constructor(status, title, detail) {
    super(detail);
    Object.assign(this, { status, title });
  }
}

/** Formats path segments and a query. Empty values are omitted, and arrays are repeated. */
export function url(segments, query = {}) {
  const pairs = Object.entries(query).flatMap(([key, values]) => [values].flat().map((value) => [key, value]));
  const search = new URLSearchParams(pairs.filter(([, value]) => (value ?? "") !== ""));
  return `/${segments.map(encodeURIComponent).join("/")}${search.size ? `?${search}` : ""}`;
}

/** Returns the link to a view. */
export const href = (segments, query) => `#${url(segments, query)}`;

/** Sends a GET request, and returns its JSON or text. Throws an `ApiError`. */
export async function get(segments, query) {
  const headers = token.get() ? { Authorization: `Bearer ${token.get()}` } : {};
  let response, body;
  try {
    const signal = AbortSignal.timeout(TIMEOUT_MS);
    response = await fetch(url(segments, query), { headers, signal, cache: "no-store", credentials: "omit" });
    const isJson = response.headers.get("content-type")?.includes("json");
    body = await (isJson ? response.json() : response.text());
  } catch {
    const detail = `${location.host} is not responding. Any other node of the cluster serves the same GUI.`;
    throw new ApiError(0, "Control plane unreachable", detail);
  }
  if (response.ok) return body;
  const fields = (body.invalid_parameters ?? []).map((it) => `${it.field} ${it.reason}`.trim());
  const detail = fields.length ? fields.join("; ") : body.detail;
  throw new ApiError(response.status, body.title ?? `Error ${response.status}`, detail ?? "");
}

/** Returns a resource's name at its owner. A synced copy is stored under another name. */
export function displayName({ name, labels = {} }) {
  const short = labels["kuma.io/display-name"];
  return !short || name === `${short}.${labels["k8s.kuma.io/namespace"]}` ? name : short;
}

export const zoneOf = (resource) => resource.labels?.["kuma.io/zone"] ?? "";

export const typeOf = (name) => session.types.find((type) => type.name === name);
