// Throughput and latency over time, by node. Both charts share one cursor, and their legends show the values at it.

import { byId, h, render, swatch } from "./dom.js";
import { clock, compact, latency, most, rate, sum } from "./format.js";

const STEP_MS = 2000;
const SPAN_MIN_MS = 60_000;
const [HEIGHT, TOP, BOTTOM, LEFT, RIGHT] = [176, 8, 154, 54, 4];

let nodes = [];
let times = [];
let cursorMs = null;

export function showCharts(cluster) {
  nodes = cluster.nodes;
  const end = Math.floor(cluster.at_ms / STEP_MS) * STEP_MS;
  const known = most(nodes, (node) => end - (node.history[0]?.from_ms ?? end));
  const steps = Math.floor(Math.min(Math.max(known, SPAN_MIN_MS), cluster.history_s * 1000) / STEP_MS);
  times = Array.from({ length: steps + 1 }, (_, index) => end - (steps - index) * STEP_MS);
  draw();
}

function draw() {
  if (!times.length) return;
  const traffic = byId("traffic").value;
  const keys = seriesOf((sample) => (traffic === "all" ? sample.reads_s + sample.writes_s : sample[traffic]));
  const seconds = seriesOf((sample) => sample[byId("quantile").value]);
  drawChart(byId("throughput"), keys, linearScale(keys), stackedAreas, rate);
  drawChart(byId("latency"), seconds, logScale(seconds), lines, latency);
}

/** The value of each node at each time. The newest sample of a node that answers holds until the next one is taken. */
function seriesOf(value) {
  return nodes.map(({ name, color, history, now }) => ({
    name,
    color,
    values: times.map((time) => {
      const sample = history.find((each) => each.to_ms >= time) ?? now;
      return sample && sample.from_ms - STEP_MS / 2 <= time ? value(sample) : null;
    }),
  }));
}

function linearScale(series) {
  const highest = Math.max(4, ...times.map((_, index) => sum(series, (each) => each.values[index])));
  const power = 10 ** Math.floor(Math.log10(highest / 4));
  const step = power * [1, 2, 2.5, 5, 10].find((factor) => factor * power * 4 >= highest);
  const ticks = Array.from({ length: Math.ceil(highest / step) + 1 }, (_, index) => index * step);
  return { ticks, label: compact, share: (value) => value / ticks.at(-1) };
}

function logScale(series) {
  const values = series.flatMap((each) => each.values).filter(Boolean);
  const low = Math.floor(Math.log10(Math.min(1e-3, ...values)));
  const high = Math.ceil(Math.log10(Math.max(0.1, ...values)));
  const ticks = Array.from({ length: high - low + 1 }, (_, index) => 10 ** (low + index));
  return { ticks, label: latency, share: (value) => (Math.log10(value) - low) / (high - low) };
}

function line(values, color, point) {
  const steps = values.map((value, index) =>
    value == null ? "" : `${values[index - 1] == null ? "M" : "L"}${point(value, index)}h0`); // h0 draws a lone point
  return h("path", { class: "line", d: steps.join(""), stroke: color });
}

const lines = (series, point) => series.map(({ values, color }) => line(values, color, point));

function stackedAreas(series, point) {
  let top = times.map(() => 0);
  return series.map(({ values, color }) => {
    const base = top;
    top = base.map((below, index) => below + (values[index] ?? 0));
    const outline = [...top.map(point), ...base.map(point).reverse()];
    const edge = top.map((value, index) => (values[index] == null ? null : value));
    return [h("path", { class: "area", d: `M${outline.join("L")}Z`, fill: color }), line(edge, color, point)];
  }).reverse();
}

function drawChart(element, series, scale, shapes, format) {
  const right = element.clientWidth - RIGHT;
  const x = (index) => LEFT + ((right - LEFT) * index) / (times.length - 1);
  const y = (value) => BOTTOM - (BOTTOM - TOP) * scale.share(value);
  const cursor = times.indexOf(cursorMs);
  const labelMs = [10e3, 20e3, 30e3, 60e3, 120e3].find((ms) => x(ms / STEP_MS) - LEFT > 80) ?? 180e3;
  const isEmpty = !series.some((each) => each.values.some(Boolean));
  render(element,
    h("svg", { height: HEIGHT, "aria-hidden": true },
      scale.ticks.map((tick) => [
        h("line", { x1: LEFT, x2: right, y1: y(tick), y2: y(tick) }),
        h("text", { x: LEFT - 8, y: y(tick) + 4, "text-anchor": "end" }, scale.label(tick)),
      ]),
      times.map((time, index) => time % labelMs === 0 && x(index) < right - 26
        && h("text", { x: x(index), y: HEIGHT - 3, "text-anchor": "middle" }, clock(time))),
      isEmpty
        ? h("text", { x: (LEFT + right) / 2, y: 68, "text-anchor": "middle" }, "No requests in this period")
        : shapes(series, (value, index) => `${x(index).toFixed(1)},${y(value).toFixed(1)}`),
      cursor >= 0 && h("line", { class: "cursor", x1: x(cursor), x2: x(cursor), y1: TOP, y2: BOTTOM })),
    h("div", { class: "legend" },
      h("span", { class: "when" }, cursor < 0 ? "now" : clock(cursorMs)),
      series.map(({ name, color, values }) =>
        h("span", {}, swatch(color), `${name} `, h("b", {}, format(values.at(cursor)))))));
}

function moveCursor(index) {
  cursorMs = index == null ? null : times[Math.max(0, Math.min(times.length - 1, index))];
  draw();
}

function onPointer(event) {
  const box = event.currentTarget.getBoundingClientRect();
  moveCursor(Math.round(((event.clientX - box.left - LEFT) / (box.width - LEFT - RIGHT)) * (times.length - 1)));
}

function onKey(event) {
  const index = cursorMs == null ? times.length - 1 : times.indexOf(cursorMs);
  const targets = { ArrowLeft: index - 1, ArrowRight: index + 1, Home: 0, End: null, Escape: null };
  if (!(event.key in targets) || event.altKey) return;
  event.preventDefault();
  moveCursor(targets[event.key]);
}

for (const chart of document.querySelectorAll(".chart")) {
  for (const type of ["pointerdown", "pointermove"]) chart.addEventListener(type, onPointer);
  for (const type of ["mouseleave", "blur"]) chart.addEventListener(type, () => moveCursor(null));
  chart.addEventListener("keydown", onKey);
}
for (const id of ["traffic", "quantile"]) byId(id).addEventListener("change", draw);
addEventListener("resize", draw);
