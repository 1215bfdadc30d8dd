// The map of shards: a row for each node, with the shards that it serves and the copies that it holds of others.

import { byId, h, render, swatch } from "./dom.js";
import { counted, most, rate, size, sum } from "./format.js";

const TILES_MAX = 96;
const HOT_MIN = 100; // keys per second below which no shard gets the strongest color
const STATES = { unavailable: "unavailable", under_replicated: "a replica is out of sync" };

let cluster = null;
let keyspace = "";
let selectedId = null;

export function showShards(newest = cluster) {
  cluster = newest;
  const names = [...new Set(cluster.shards.map((shard) => shard.keyspace))];
  if (!names.includes(keyspace)) keyspace = "";
  render(byId("keyspace"), ["", ...names].map((name) => h("option", { value: name }, name || "All keyspaces")));
  byId("keyspace").value = keyspace;

  const shards = cluster.shards.filter((shard) => !keyspace || shard.keyspace === keyspace);
  const selected = shards.find((shard) => shard.id === selectedId) ?? [...shards].sort(byInterest)[0];
  selectedId = selected?.id;
  const sized = shards.filter((shard) => shard.bytes != null);
  const meanBytes = sum(sized, (shard) => shard.bytes) / sized.length || 1;
  const weight = (shard) => Math.max(0.05, (shard.bytes ?? meanBytes) / meanBytes);
  const rows = cluster.nodes.map((node) => ({ node, own: shards.filter((shard) => shard.node === node.name) }));
  // An even load gets a middle color, so that a hot shard stands out.
  const hot = Math.max(HOT_MIN, most(shards, load), (2.5 * sum(shards, load)) / (shards.length || 1));
  const scale = { weight, hot, widest: most(rows, ({ own }) => sum(own, weight)) };

  const hadFocus = byId("shards").contains(document.activeElement);
  render(byId("shards"), rows.map(({ node, own }) => row(node, own, shards, scale)), legend(hot));
  render(byId("shard"), selected && details(selected));
  if (hadFocus) selectedTile()?.focus({ preventScroll: true });
}

const load = (shard) => shard.ops_s;
const selectedTile = () => byId("shards").querySelector("[aria-pressed=true]");
const urgency = (shard) => 4 * (shard.id === selectedId) + 2 * (shard.state !== "healthy") + Boolean(shard.change);
const byInterest = (a, b) => urgency(b) - urgency(a) || b.ops_s - a.ops_s || b.bytes - a.bytes;
const isUp = (name) => cluster.nodes.some((node) => node.name === name && node.up);

/** The shards that fit, in their order: those with a problem or a change, then the busiest and largest. */
function fitting(shards) {
  const kept = new Set([...shards].sort(byInterest).slice(0, TILES_MAX));
  return shards.filter((shard) => kept.has(shard));
}

function row(node, own, shards, scale) {
  const others = shards.filter((shard) => shard.node !== node.name);
  const copies = (kind) => others.filter((shard) => copyOn(node, shard) === kind);
  const bytes = node.up ? size(sum(own, (shard) => shard.bytes)) : "no answer";
  return h("div", { class: "node" },
    h("div", {},
      h("b", {}, swatch(node.color), node.name),
      h("div", { class: "muted" }, `${counted(own.length, "shard")} · ${bytes}`)),
    h("div", {},
      h("div", { class: "tiles" }, fitting(own).map((shard) => tile(shard, scale))),
      h("div", { class: "copies" },
        own.length > TILES_MAX && h("span", {}, `and ${own.length - TILES_MAX} with less load`),
        chips("replica of", "", copies("in sync")),
        chips("out of sync", "warn", copies("out of sync")),
        chips("receiving", "busy", copies("receiving")))));
}

function copyOn(node, shard) {
  if (shard.change?.target === node.name) return "receiving";
  const replica = shard.replicas.find((each) => each.node === node.name);
  return replica && (replica.in_sync && node.up ? "in sync" : "out of sync");
}

function chips(label, level, shards) {
  const chip = ({ id }) => h("span", { class: `chip ${level} ${id === selectedId ? "selected" : ""}`, "data-shard": id }, id);
  return shards.length > 0 && [
    h("span", {}, label), fitting(shards).map(chip), shards.length > TILES_MAX && `+${shards.length - TILES_MAX}`,
  ];
}

function tile(shard, { weight, hot, widest }) {
  const label = `Shard ${shard.id} of ${shard.keyspace} on ${shard.node}: `
    + `${size(shard.bytes)}, ${rate(shard.ops_s)} keys/s, ${stateText(shard)}`;
  const isSelected = shard.id === selectedId;
  return h("button", {
    type: "button",
    class: `tile ${shard.state} ${shard.change ? "changing" : ""}`,
    style: `--share: ${(100 * weight(shard)) / widest}%; --load: ${Math.round((100 * shard.ops_s) / hot)}%`,
    tabindex: isSelected ? 0 : -1,
    title: label,
    "aria-label": label,
    "aria-pressed": isSelected,
    "data-shard": shard.id,
  },
  h("b", {}, shard.id, shard.change?.target && h("span", {}, ` → ${shard.change.target}`)),
  h("small", {}, shard.state === "unavailable" ? "down" : [size(shard.bytes), h("span", {}, ` · ${rate(shard.ops_s)}/s`)]));
}

function stateText({ state, change }) {
  const changing = change && { move: `moving to ${change.target}`, split: "splitting", merge: "merging" }[change.kind];
  return [STATES[state], changing, change?.paused && "paused"].filter(Boolean).join(", ") || "serving";
}

function legend(hot) {
  const key = (classes, label) => h("span", {}, h("span", { class: `key ${classes}` }), label);
  return h("div", { class: "legend" },
    h("span", {}, "0 ", h("span", { class: "key ramp" }), `${rate(Number(hot.toPrecision(2)))} keys/s`),
    key("changing", "moving or resizing"), key("under_replicated", "replica out of sync"), key("unavailable", "unavailable"));
}

function details(shard) {
  const followers = shard.replicas.filter((replica) => replica.node !== shard.node)
    .map(({ node, in_sync }) => (in_sync && isUp(node) ? node : `${node} (out of sync)`));
  const bound = (text, otherwise) => (text ? h("code", {}, h("bdi", {}, text)) : otherwise);
  const facts = [
    [`Shard ${shard.id}`, stateText(shard)],
    ["Keyspace", shard.keyspace],
    ["Size", size(shard.bytes)],
    ["Keys/s", rate(shard.ops_s)],
    ["Copies", followers.length ? [`${shard.node} (primary)`, ...followers].join(", ") : `${shard.node} only`],
    [shard.partition === "hash" ? "Hashes" : "Keys", [bound(shard.start, "first"), " to ", bound(shard.stop, "last")]],
    ["Last change", shard.problem],
  ];
  return h("dl", {}, facts.map(([name, value]) => value && h("div", {}, h("dt", {}, name), h("dd", {}, value))));
}

function select(element) {
  if (!element) return;
  selectedId = Number(element.dataset.shard);
  showShards();
}

function onKey(event) {
  const tiles = [...byId("shards").querySelectorAll(".tile")];
  const rows = [...new Set(tiles.map((each) => each.parentNode))];
  const [index, rowIndex] = [tiles.indexOf(event.target), rows.indexOf(event.target.parentNode)];
  const targets = {
    ArrowLeft: tiles[index - 1], ArrowRight: tiles[index + 1], Home: tiles[0], End: tiles.at(-1),
    ArrowUp: rows[rowIndex - 1]?.firstChild, ArrowDown: rows[rowIndex + 1]?.firstChild,
  };
  if (!(event.key in targets) || event.altKey) return;
  event.preventDefault();
  select(targets[event.key]);
  selectedTile().scrollIntoView({ block: "nearest" });
}

byId("shards").addEventListener("click", (event) => {
  const element = event.target.closest("[data-shard]");
  select(element);
  if (element) byId("shard").scrollIntoView({ block: "nearest" });
});
byId("shards").addEventListener("keydown", onKey);
byId("keyspace").addEventListener("change", (event) => {
  keyspace = event.target.value;
  showShards();
});
