// The keyspaces that have a maximum size.

import { byId, h, render, table } from "./dom.js";
import { percent, size } from "./format.js";

export function showSizes({ sizes }) {
  byId("sizes-card").hidden = !sizes.length;
  render(byId("sizes"), table([
    ["Keyspace", "name", (each) => h("b", {}, each.name)],
    ["Used", "number", used],
    ["Maximum", "number", (each) => size(each.max_bytes)],
    ["When full", "", (each) => (each.cache ? "evict (cache)" : each.when_full)],
    ["Evicted keys", "number", (each) => each.evicted_keys.toLocaleString("en")],
  ], sizes));
}

function used({ used_bytes: bytes, max_bytes: most, is_nearly_full: warns }) {
  if (bytes == null) return size(null);
  const text = `${size(bytes)} (${percent(bytes / most)})`;
  return warns ? h("b", { class: "warn marked" }, text) : text;
}
