// Numbers as text. An unknown value is a dash.

const known = (format) => (value) => (value == null ? "–" : format(value));
const digits = (value, count) => Number(value.toPrecision(count));

export const sum = (items, value) => items.reduce((total, item) => total + (value(item) ?? 0), 0);
export const most = (items, value) => items.reduce((highest, item) => Math.max(highest, value(item) ?? 0), 0);

export const counted = (count, noun) => `${count.toLocaleString("en")} ${noun}${count === 1 ? "" : "s"}`;
export const percent = known((share) => `${Math.round(share * 100)}%`);
export const clock = (ms) => new Date(ms).toLocaleTimeString("en-GB");
export const rate = known((value) => value.toLocaleString("en", { maximumFractionDigits: value < 10 ? 1 : 0 }));
export const compact = (value) => value.toLocaleString("en", { notation: "compact", maximumFractionDigits: 1 });

export const latency = known((seconds) =>
  seconds >= 0.9995 ? `${digits(seconds, 2)} s` : `${digits(seconds * 1000, seconds < 0.1 ? 2 : 3)} ms`);

export const size = known((bytes) => {
  const power = Math.min(4, Math.floor(Math.log10(Math.max(1, digits(bytes, 3))) / 3));
  return `${digits(bytes / 1000 ** power, 3)} ${["B", "kB", "MB", "GB", "TB"][power]}`;
});

export const period = known((seconds) => {
  const units = [["days", 86400], ["h", 3600], ["min", 60]];
  const [unit, length] = units.find(([, each]) => seconds >= 2 * each) ?? ["s", 1];
  return `${Math.max(0, Math.round(seconds / length))} ${unit}`;
});
