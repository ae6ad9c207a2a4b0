// Human-readable numbers, sizes and times.

const UNITS = ["B", "kB", "MB", "GB", "TB", "PB"];

export const count = (number) => Number(number ?? 0).toLocaleString("en-US");

// A size in decimal units, such as "25 kB" or "2.1 MB". Must agree with esker/units.py.
export function size(bytes) {
  const whole = Math.round(Number(bytes ?? 0));
  if (whole < 10) return `${whole} B`;
  const power = Math.min(Math.floor((String(whole).length - 1) / 3), UNITS.length - 1);
  const value = Math.floor((whole / 1000 ** power) * 10 + 0.5) / 10;
  // Python and Go round halves to even: 12.5 becomes 12.
  const rounded = Math.round(value) - (value % 2 === 0.5 ? 1 : 0);
  return `${value < 10 ? value.toFixed(1) : rounded} ${UNITS[power]}`;
}

export function duration(seconds) {
  const whole = Math.max(0, Math.round(seconds));
  if (whole < 100) return `${whole} s`;
  if (whole < 6000) return `${Math.round(whole / 60)} min`;
  if (whole < 48 * 3600) return `${Math.round(whole / 3600)} h`;
  return `${count(Math.round(whole / 86400))} days`;
}

export const clock = (date) =>
  date.toLocaleTimeString("en-GB", { hour: "2-digit", minute: "2-digit", second: "2-digit" });

// Unix seconds as a local date and time, such as "2026-12-26 03:12:30".
export const moment = (seconds) => new Date(seconds * 1000).toLocaleString("sv-SE");

export const hex = (id) => BigInt(id ?? 0).toString(16);

export const plural = (number, word, many = `${word}s`) =>
  `${count(number)} ${Number(number) === 1 ? word : many}`;

export const share = (part, whole) => (whole > 0 ? Math.min(1, part / whole) : 0);

export function percent(part, whole) {
  const value = whole > 0 ? (part / whole) * 100 : 0;
  return value > 0 && value < 1 ? "<1%" : `${Math.round(value)}%`;
}
