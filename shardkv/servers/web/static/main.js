// Polls the web process while the page is visible, and shows each answer.

import { showCharts } from "./charts.js";
import { showClients } from "./clients.js";
import { byId, render } from "./dom.js";
import { clock } from "./format.js";
import { showHealth, showPanels } from "./panels.js";
import { showQueues } from "./queues.js";
import { showShards } from "./shards.js";
import { showSizes } from "./sizes.js";

const POLL_MS = 2000;
// Not relative: fetch refuses a URL with a login, which the address of the page may have.
const OVERVIEW_URL = new URL("overview.json", location.origin + location.pathname);
// With this header, a refusal has no challenge. A browser would hold the request back while it prompts for a login.
const POLL_HEADERS = { "X-Shardkv-Poll": "1" };
const TIMEOUT_MS = 10_000;
const COLORS = 8;

let paused = false;
let isLoggedOut = false;
let shownAtMs = null;

function show(cluster) {
  cluster.nodes = cluster.processes.filter((process) => process.role === "node");
  for (const process of cluster.processes) {
    const index = cluster.nodes.indexOf(process);
    process.color = index < 0 ? "var(--line)" : `var(--series-${index % COLORS})`;
    process.now = process.up ? process.history.at(-1) : null;
  }
  shownAtMs = cluster.at_ms;
  byId("content").hidden = !cluster.processes.length;
  byId("content").className = "";
  render(byId("cluster"), cluster.cluster_id && `cluster ${cluster.cluster_id.slice(0, 8)}`);
  showLive("ok", "Live");
  showPanels(cluster);
  showClients(cluster);
  showQueues(cluster);
  showCharts(cluster);
  showShards(cluster);
  showSizes(cluster);
}

/** Replace the verdict, which the figures below may no longer support. */
function showWithoutVerdict(level, title, live, ...findings) {
  showHealth({ level, title, findings }, shownAtMs ? [`The figures below are from ${clock(shownAtMs)}.`] : []);
  showLive(level, live);
  byId("content").className = paused ? "" : "stale";
}

function showOffline() {
  const text = "The web process does not answer. The cluster may still be serving. "
    + "Run `shardkv cluster status` on its machine.";
  showWithoutVerdict("warn", "Reconnecting …", "Offline", { text });
}

function showLoggedOut() {
  const text = "The login has ended, or the cluster now requires one. "
    + "Reload the page, and log in as a user with the right `monitor`.";
  showWithoutVerdict("warn", "Logged out", "Logged out", { text });
}

function showLive(level, text) {
  byId("live").className = `state ${level}`;
  render(byId("live"), text);
}

const isResting = () => paused || (document.hidden && shownAtMs !== null);

async function poll() {
  if (!isResting()) {
    const response = await fetch(OVERVIEW_URL, { headers: POLL_HEADERS, signal: AbortSignal.timeout(TIMEOUT_MS) })
      .catch(() => null);
    const cluster = response?.ok ? await response.json().catch(() => null) : null;
    if (response?.status === 401) {
      isLoggedOut = true;
      return showLoggedOut();
    }
    setTimeout(poll, POLL_MS);
    if (cluster && !paused) show(cluster);
    else if (!paused) showOffline();
  } else {
    setTimeout(poll, POLL_MS);
  }
  if (isResting()) showResting();
}

function showResting() {
  const title = isResting() ? "Paused" : "Updating …";
  if (!isLoggedOut) showWithoutVerdict("", title, title);
}

byId("pause").addEventListener("click", () => {
  paused = !paused;
  render(byId("pause"), paused ? "Resume" : "Pause");
  showResting();
});
document.addEventListener("visibilitychange", showResting);

// The theme follows the system, unless the user has chosen the other one.

const systemIsDark = matchMedia("(prefers-color-scheme: dark)");
const isDark = () => (localStorage.theme ? localStorage.theme === "dark" : systemIsDark.matches);

function applyTheme() {
  document.documentElement.style.colorScheme = localStorage.theme ?? "";
  render(byId("theme"), isDark() ? "Light" : "Dark");
}

byId("theme").addEventListener("click", () => {
  if (isDark() === systemIsDark.matches) localStorage.theme = isDark() ? "light" : "dark";
  else localStorage.removeItem("theme");
  applyTheme();
});
systemIsDark.addEventListener("change", applyTheme);

poll();
applyTheme();
