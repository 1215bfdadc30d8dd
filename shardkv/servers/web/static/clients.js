// The card of the clients. Their names are untrusted, so they only become text.

import { byId, h, render, table } from "./dom.js";
import { counted, latency, period, rate, size } from "./format.js";

export function showClients({ clients, at_ms }) {
  byId("clients-card").hidden = !clients;
  if (!clients) return;
  const listed = clients.rows.length < clients.total ? `${clients.rows.length} of ` : "";
  const age = period((at_ms - clients.at_ms) / 1000);
  render(byId("clients-total"), `${listed}${counted(clients.total, "client")}, the busiest first, ${age} ago`);
  render(byId("clients"), clients.rows.length > 0 && clientTable(clients.rows));
  render(byId("clients-notes"), clients.problem && h("p", { class: "muted" }, `Clients may be missing. ${clients.problem}`));
}

function clientTable(rows) {
  const name = (client) => [
    h("b", {}, client.name),
    h("div", { class: "muted" }, [client.id, !client.name.endsWith(client.process) && client.process].filter(Boolean).join(", ")),
  ];
  const openCall = ({ oldest_call: call }) => (call ? `${latency(call.seconds)} ${call.operation} ${call.keyspace}` : "–");
  return table([
    ["Client", "name", name],
    ["User", "", (each) => each.user || "–"],
    ["Address", "wide", (each) => (each.connections ? each.address : "not connected")],
    ["Age", "number wide", (each) => period(each.age_s)],
    ["Calls/s", "number", (each) => rate(each.calls_s)],
    ["Rows/s", "number", (each) => rate(each.rows_s)],
    ["Bytes/s", "number", (each) => size(each.bytes_s)],
    ["Snapshots", "number", (each) => rate(each.snapshots)],
    ["Watches", "number", (each) => rate(each.watches)],
    ["Oldest open call", "", openCall],
  ], rows);
}
