// Numbers, sizes and times for people.

const UNITS = ["B", "KB", "MB", "GB", "TB"];

export const count = (number) => Number(number ?? 0).toLocaleString("en-US");

export function size(bytes) {
  let value = Number(bytes ?? 0);
  let unit = 0;
  while (value >= 1000 && unit < UNITS.length - 1) {
    value /= 1024;
    unit++;
  }
  return `${value >= 100 || unit === 0 ? Math.round(value) : value.toFixed(1)} ${UNITS[unit]}`;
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

export const hex = (id) => BigInt(id ?? 0).toString(16);

export const plural = (number, word, many = `${word}s`) =>
  `${count(number)} ${Number(number) === 1 ? word : many}`;

export const share = (part, whole) => (whole > 0 ? Math.min(1, part / whole) : 0);

export function percent(part, whole) {
  const value = whole > 0 ? (part / whole) * 100 : 0;
  return value > 0 && value < 1 ? "<1%" : `${Math.round(value)}%`;
}
