// The card of the queues.

import { byId, h, render, table, withCode } from "./dom.js";
import { period, rate } from "./format.js";

export function showQueues({ queues }) {
  byId("queues-card").hidden = !(queues && (queues.rows.length || queues.problem || queues.is_capped));
  if (!queues) return;
  const age = `counted ${period(queues.age_s)} ago`;
  render(byId("queues-age"), queues.is_stale ? h("span", { class: "state warn" }, `stale: ${age}`) : age);
  render(byId("queues"), queues.rows.length > 0 && queueTable(queues.rows));
  const notes = [
    queues.problem && `Queues or figures may be missing. ${queues.problem}`,
    queues.is_capped && "The survey stopped at its limit, so there may be more queues. `shardkv queue` lists all of a keyspace.",
    queues.rows.some((row) => row.is_capped) && "≥ marks a figure at which counting stopped.",
  ];
  render(byId("queues-notes"), notes.filter(Boolean).map((note) => h("p", { class: "muted" }, withCode(note))));
}

function queueTable(rows) {
  const cell = (name, format) => ({ figures }) =>
    (figures ? (figures[name].is_capped ? "≥ " : "") + format(figures[name].value) : "unknown");
  const dead = cell("dead", rate);
  return table([
    ["Queue", "name", (row) => (row.name ? h("b", {}, row.name) : h("span", { class: "muted" }, "queues that you may not read"))],
    ["Keyspace", "name", (row) => row.keyspace],
    ["Ready", "number", cell("ready", rate)],
    ["Running", "number", cell("running", rate)],
    ["Delayed", "number", cell("delayed", rate)],
    ["Retrying", "number", cell("retrying", rate)],
    ["Dead", "number", (row) => (row.figures?.dead.value ? h("b", { class: "warn marked" }, dead(row)) : dead(row))],
    ["Oldest wait", "number", cell("oldest_wait", period)],
  ], rows);
}
