// The verdict, the headline figures, jobs, transactions, processes, machines, zones and slow requests.

import { byId, h, render, swatch, table, withCode } from "./dom.js";
import { clock, counted, latency, percent, period, rate, size, sum } from "./format.js";

const OLD_LOCK_MS = 2000;
const CAUSE_COLORS = {
  paused: "--bad", sync: "--series-3", stall: "--series-4", node: "--series-0", network: "--series-2", replicas: "--series-1",
};

const LOSSES = {
  "survived": ["ok", (place) => `The loss of any one ${place} is survived`],
  "unknown": ["warn", (place) => `Not known whether the loss of a ${place} is survived`],
  "not survived": ["warn", (place) => `The loss of one ${place} can cause an outage`],
};

/** The first sentence of a finding is its cause. */
function findingRow({ code, text }) {
  const end = text.search(/[.:] /) + 1 || text.length;
  return h("p", { "data-code": code }, h("b", {}, withCode(text.slice(0, end))), withCode(text.slice(end)));
}

export function showHealth({ level, title, findings }, notes = []) {
  document.title = `${title} · shardkv`;
  byId("health").className = `card ${level}`;
  render(byId("verdict"), title);
  render(byId("findings"),
    findings.map(findingRow),
    notes.map((note) => h("p", { class: "muted" }, withCode(note))));
}

export function showPanels(cluster) {
  const { health, processes, shards, jobs, repairs, last_job: lastJob } = cluster;
  const summary = `All ${processes.length} processes answer, and every shard is served. `
    + (jobs.length ? `${counted(jobs.length, "job")} in progress.` : "No job is running.");
  const problems = health.findings.filter(({ severity }) => severity !== "progress" && severity !== "note");
  const notes = health.findings.filter(({ severity }) => severity === "note").map((each) => each.text);
  showHealth({ ...health, findings: problems }, problems.length || !shards.length ? notes : [summary, ...notes]);
  render(byId("figures"), figures(cluster).map(([name, value, note]) =>
    h("div", { class: "card" }, h("dt", {}, name), h("dd", { class: "figure" }, value), h("dd", { class: "muted" }, note))));
  byId("jobs-card").hidden = !jobs.length && !lastJob;
  render(byId("jobs"), jobs.map(jobRow), lastJob && lastJobRow(lastJob, cluster.at_ms));
  byId("repairs-card").hidden = !repairs.length;
  render(byId("repairs"), repairs.map(repairRow));
  const homes = processes.filter((each) => each.transactions);
  byId("transactions-card").hidden = !sum(homes, ({ transactions: { commits, conflicts, locks }, snapshots }) =>
    commits + conflicts + locks + snapshots.open);
  render(byId("transactions"), transactionTable(homes));
  render(byId("processes"), processTable(cluster));
  byId("zones-card").hidden = !cluster.zones;
  if (cluster.zones) showZones(cluster.zones);
  byId("machines-card").hidden = !cluster.machines;
  if (cluster.machines) showMachines(cluster.machines);
  render(byId("slow"), cluster.slow.length ? slowTable(cluster) : h("p", { class: "muted" }, "None so far."));
}

function figures({ nodes, shards, last_backup: backup, at_ms }) {
  const [reads, writes] = ["reads_s", "writes_s"].map((name) => sum(nodes, (node) => node.now?.[name]));
  const [slowest] = nodes.filter((node) => node.latency?.p99_s).sort((a, b) => b.latency.p99_s - a.latency.p99_s);
  const keyspaces = new Set(shards.map((shard) => shard.keyspace)).size;
  const atLeast = shards.some((shard) => shard.bytes == null) ? "≥ " : "";
  return [
    ["Keys per second", rate(reads + writes), `${rate(reads)} read, ${rate(writes)} written`],
    ["Highest p99 latency", latency(slowest?.latency.p99_s), slowest ? `on ${slowest.name}` : "no recent requests"],
    ["Stored, with old values until compaction", atLeast + size(sum(shards, (shard) => shard.bytes)),
      `${counted(shards.length, "shard")} in ${counted(keyspaces, "keyspace")}, on ${counted(nodes.length, "node")}`],
    ["Last backup", backup ? `${period((at_ms - backup.taken_ms) / 1000)} ago` : "–", backup?.id ?? "none recorded"],
  ];
}

/** The figures and the bar of a job or a repair. */
function progress(label, { bytes_done: done, bytes_total: total, bytes_s, eta_s }, shardsDone, shards) {
  const share = total ? done / total : shardsDone / (shards || 1);
  const parts = [
    shards && `${shardsDone} of ${counted(shards, "shard")}`,
    total && `${size(done)} of ${size(total)}`,
    total && `${size(total - done)} left`,
    total && `${size(bytes_s)}/s`,
    eta_s >= 1 && `about ${period(eta_s)} left`,
  ];
  return [
    h("span", { class: "muted" }, parts.filter(Boolean).join(" · ")),
    h("div", { class: "bar", role: "progressbar", "aria-label": label, "aria-valuenow": Math.round(share * 100) },
      h("span", { style: `width: ${percent(share)}` })),
  ];
}

function jobTitle(job) {
  const subject = [job.shard != null && `shard ${job.shard}`, job.node].filter(Boolean).join(" to ")
    || (job.keyspace ? `of keyspace ${job.keyspace}` : "");
  return h("b", {}, `Job ${job.id}: ${job.title} ${subject}`);
}

function lastJobRow(job, atMs) {
  return h("div", { class: "job" },
    jobTitle(job),
    h("span", { class: `state ${{ done: "ok", cancelled: "warn", failed: "bad" }[job.state]}` }, job.state),
    h("span", { class: "muted" }, `ended ${period((atMs - job.ended_ms) / 1000)} ago`),
    job.state === "failed" && h("p", {}, withCode(job.problem)));
}

function jobRow(job) {
  return h("div", { class: "job" },
    jobTitle(job),
    h("span", { class: `state ${job.state === "running" && !job.problem ? "busy" : "warn"}` }, job.state),
    progress(`Job ${job.id}`, job, job.moves_done, job.moves),
    job.reason && h("p", { class: "muted" }, withCode(job.reason)),
    job.problem && h("p", {}, withCode(job.problem)));
}

function repairRow(repair) {
  const [level, state] = repair.bytes_done === repair.bytes_total ? ["busy", "catching up"]
    : repair.bytes_s ? ["busy", "fetching"] : ["warn", "not advancing"];
  return h("div", { class: "job" },
    h("b", {}, repair.node),
    h("span", { class: `state ${level}` }, state),
    progress(`Repair of ${repair.node}`, repair, repair.shards_done, repair.shards));
}

function processState({ up, slow, problem }) {
  const [level, text] = !up ? ["bad", "no answer"] : slow ? ["warn", "slow"] : ["ok", "serving"];
  return [h("span", { class: `state ${level}` }, text), up && problem && h("div", { class: "muted" }, problem)];
}

function usedDisk({ disk_data_bytes: data, disk_log_bytes: logs, disk_history_bytes: history, disk_snapshot_bytes: kept }) {
  if (data == null) return size(null);
  const snapshots = kept ? `, snapshots ${size(kept)}` : "";
  return [size(data + logs + history + (kept ?? 0)),
    h("div", { class: "muted wide" }, `data ${size(data)}, logs ${size(logs)}, history ${size(history)}${snapshots}`)];
}

function processTable({ processes, at_ms }) {
  const traffic = (process) => (process.role === "meta" ? null : process.now);
  const marked = (process, text) => (process.slow ? h("b", { class: "warn marked" }, text) : text);
  return table([
    ["Process", "", (each) => h("b", { title: `${each.role} at ${each.address}` }, swatch(each.color), each.name)],
    ["State", "", processState],
    ["Keys/s", "number", (each) => rate(traffic(each) && each.now.reads_s + each.now.writes_s)],
    ["p50", "number wide", (each) => latency(each.latency?.p50_s)],
    ["p99", "number", (each) => marked(each, latency(each.latency?.p99_s))],
    ["Paused", "number", (each) => marked(each, percent(each.latency && each.latency.paused_s / each.latency.window_s))],
    ["Errors/s", "number", (each) => rate(traffic(each)?.errors_s)],
    ["CPU", "number", (each) => percent(each.now?.cpu)],
    ["Memory (RSS)", "number", (each) => size(each.resident_bytes)],
    ["Used disk", "number", usedDisk],
    ["Free disk", "number", (each) => size(each.disk?.free)],
    ...(processes.some((each) => each.watches || each.history_bytes) ? [
      ["Watches", "number", (each) => each.watches?.toLocaleString("en") ?? "–"],
      ["History", "number", (each) => size(each.history_bytes)],
    ] : []),
    ["Uptime", "number", (each) => period(each.started_ms && (at_ms - each.started_ms) / 1000)],
  ], processes);
}

function showZones({ loss, zones, reasons }) {
  showLosses("Zone", loss, zones, reasons.map((reason) => reason.text));
}

function showMachines({ loss, machines, one_copy }) {
  const reasons = new Set(machines.filter((each) => each.advice).map((each) => each.advice.text));
  if (one_copy.length) reasons.add(`Keyspaces with one copy: ${one_copy.join(", ")}.`);
  showLosses("Machine", loss, machines, [...reasons]);
}

function showLosses(title, loss, places, reasons) {
  const [level, verdict] = LOSSES[loss];
  const place = title.toLowerCase();
  render(byId(`${place}s-verdict`), h("span", { class: `state ${level}` }, verdict(place)));
  render(byId(`${place}s`),
    table([
      [title, "", (each) => h("b", {}, each.name)],
      ["Its loss is", "", (each) => h("span", { class: `state ${LOSSES[each.loss][0]}` }, each.loss)],
      ["Nodes", "", (each) => each.nodes.join(", ") || "–"],
      ["Other processes", "", (each) => each.processes.join(", ") || "–"],
    ], places),
    reasons.map((reason) => h("p", { class: "muted" }, withCode(reason))));
}

function transactionTable(nodes) {
  const age = ({ locks, oldest_lock_ms: ms }) =>
    (ms > OLD_LOCK_MS ? h("b", { class: "warn marked" }, latency(ms / 1000)) : latency(locks ? ms / 1000 : null));
  return table([
    ["Node", "", (each) => h("b", {}, swatch(each.color), each.name)],
    ["Commits", "number", (each) => rate(each.transactions.commits)],
    ["Across shards", "number", (each) => rate(each.transactions.commits_across_shards)],
    ["Conflicts", "number", (each) => rate(each.transactions.conflicts)],
    ["Locks", "number", (each) => rate(each.transactions.locks)],
    ["Oldest lock", "number", (each) => age(each.transactions)],
    ["Snapshots", "number", (each) => rate(each.snapshots.open)],
  ], nodes);
}

function slowTable({ slow, causes, at_ms }) {
  const color = (cause) => `var(${CAUSE_COLORS[cause] ?? "--muted"})`;
  const spent = (request) => [
    h("span", { class: "bar" }, Object.entries(request.spent_s).map(([cause, seconds]) =>
      h("span", { style: `width: ${percent(seconds / request.seconds)}; background: ${color(cause)}` }))),
    Object.entries(request.spent_s).map(([cause, seconds]) => `${causes[cause] ?? cause} ${latency(seconds)}`).join(", "),
    request.error && h("b", { class: "bad marked" }, ` ${request.error}`),
  ];
  return table([
    ["When", "", (each) => h("span", { title: clock(each.at_ms) }, `${period((at_ms - each.at_ms) / 1000)} ago`)],
    ["Took", "number", (each) => h("b", {}, latency(each.seconds))],
    ["Node", "", (each) => each.nodes.join(", ") || "–"],
    ["Operation", "", (each) => [each.operation, each.rows > 1 && h("span", { class: "muted" }, ` ${counted(each.rows, "key")}`)]],
    ["Client", "name", (each) => each.client || "–"],
    ["Shard", "", (each) => h("span", { title: each.keyspace }, each.shards.join(", ") || "–")],
    ["Seen by", "", (each) => each.process],
    ["Where the time went", "", spent],
  ], slow);
}
