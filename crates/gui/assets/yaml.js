// Formats resources as YAML, and compares them line by line.

import { h } from "./dom.js";

/** Above this product of line counts, a diff replaces the whole changed range. */
const MAX_DIFF_CELLS = 4_000_000;
const CONTEXT_LINES = 3;

const isNested = (value) => typeof value === "object" && value !== null && Object.keys(value).length > 0;

function scalar(value) {
  const isPlain = /^([a-z_/]|\d+(ms|[smh])$)([\w./-]*)$/i.test(value) && !/^(true|false|null|yes|no|on|off|y|n)$/i.test(value);
  return typeof value === "string" && isPlain ? value : JSON.stringify(value);
}

function lines(value) {
  if (!isNested(value)) return [scalar(value)];
  if (Array.isArray(value)) return value.flatMap((item) => lines(item).map((line, index) => (index ? "  " : "- ") + line));
  return Object.entries(value).flatMap(([key, item]) => {
    if (!isNested(item)) return `${scalar(key)}: ${scalar(item)}`;
    return [`${scalar(key)}:`, ...lines(item).map((line) => (Array.isArray(item) ? "" : "  ") + line)];
  });
}

function manifest(resource) {
  if (!resource) return [];
  const { creationTime, modificationTime, ...rest } = resource;
  return lines(rest);
}

/** Formats a value on one line. */
export function flow(value) {
  if (typeof value !== "object" || value === null) return String(value);
  if (Array.isArray(value)) return `[${value.map(flow).join(", ")}]`;
  return `{${Object.entries(value).map(([key, item]) => `${key}: ${flow(item)}`).join(", ")}}`;
}

export function yaml(resource) {
  return h("pre", manifest(resource).map((line) => {
    const [, indent, key, rest] = line.match(/^([ -]*)([\w./-]+:(?= |$))?(.*)$/s);
    return h("div", indent, key && h("span.key", key), rest);
  }));
}

/** Returns `[sign, line]` pairs, based on a longest common subsequence. */
function compare(old, next) {
  const signed = (sign, all) => all.map((line) => [sign, line]);
  if (old.length * next.length > MAX_DIFF_CELLS) return [...signed("-", old), ...signed("+", next)];
  const common = Array.from({ length: old.length + 1 }, () => new Uint16Array(next.length + 1));
  for (let i = old.length - 1; i >= 0; i--) {
    for (let j = next.length - 1; j >= 0; j--) {
      common[i][j] = old[i] === next[j] ? common[i + 1][j + 1] + 1 : Math.max(common[i + 1][j], common[i][j + 1]);
    }
  }
  const result = [];
  let [i, j] = [0, 0];
  while (i < old.length && j < next.length) {
    if (old[i] === next[j]) result.push([" ", old[i++], j++]);
    else if (common[i + 1][j] >= common[i][j + 1]) result.push(["-", old[i++]]);
    else result.push(["+", next[j++]]);
  }
  return [...result, ...signed("-", old.slice(i)), ...signed("+", next.slice(j))];
}

/** Shows the changed lines between two versions of a resource, either of which may be null. */
export function diff(before, after) {
  const all = compare(manifest(before), manifest(after));
  const isShown = (index) => all.slice(Math.max(0, index - CONTEXT_LINES), index + CONTEXT_LINES + 1).some(([sign]) => sign !== " ");
  return h("pre.diff", all.map(([sign, line], index) => {
    if (isShown(index)) return h({ "+": "ins", "-": "del" }[sign] ?? "div", `${sign} ${line}`);
    return (index === 0 || isShown(index - 1)) && h("div.muted", "  …");
  }));
}
