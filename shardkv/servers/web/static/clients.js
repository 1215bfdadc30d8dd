// The card of the clients. Their names are untrusted, so they only become text.

import { byId, h, render, table } from "./dom.js";
import { counted, latency, percent, period, rate, size } from "./format.js";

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
    // The other columns may be out of view.
    !client.connections && h("span", { class: "state warn" }, "has left"),
    client.snapshots > 0 && h("span", { class: "state busy" }, `holds ${counted(client.snapshots, "snapshot")}`),
  ];
  const mostlyOn = ({ load_shares: shares }) => {
    const [busiest] = Object.entries(shares).sort((a, b) => b[1] - a[1]);
    return busiest ? `${busiest[0]} (${percent(busiest[1])})` : "–";
  };
  const openCall = ({ oldest_call: call }) => (call ? `${latency(call.seconds)} ${call.operation} ${call.keyspace}` : "–");
  return table([
    ["Client", "name", name],
    ["Mostly on", "", mostlyOn],
    ["User", "wide", (each) => each.user || "–"],
    ["Address", "wide", (each) => each.address],
    ["Age", "number wide", (each) => period(each.age_s)],
    ["Calls/s", "number", (each) => rate(each.calls_s)],
    ["Rows/s", "number", (each) => rate(each.rows_s)],
    ["Bytes/s", "number", (each) => size(each.bytes_s)],
    ["Watches", "number", (each) => rate(each.watches)],
    ["Oldest open call", "", openCall],
  ], rows);
}
