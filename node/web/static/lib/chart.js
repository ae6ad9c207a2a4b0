// A time series chart with axes, and a legend that shows the values under the pointer.
//
// Only the lines are SVG, stretched to the plot. Labels are HTML, so they keep their size.

import { h } from "./dom.js";
import { clock } from "./format.js";

const [WIDTH, HEIGHT] = [1000, 100];
const TICK_MINUTES = [1, 2, 5, 15, 30, 60, 120, 360];

// - `series`: {key, name, color, area, rare} for each line. `key` selects a point's value, which
//   may be null. A `rare` series is not drawn while it is zero.
// - `format(value)`: a value with its unit.
// - `least`: the lowest value for the top of the axis, so that noise does not fill the chart.
// - `limit`: {name, value} of a line that is drawn once the data is within a quarter of it.
// - `frame`: shared by charts that belong together. It has `points` (oldest first, `time` in Unix
//   seconds), `start`, `end`, the `pointer`'s time or null, and `point(time)` to move the pointer.
export function chart({ title, note, series, format, least, limit }, frame) {
  const { points, start, end, pointer } = frame;
  const highest = Math.max(
    0,
    ...series.flatMap(({ key }) => points.map((point) => point[key] ?? 0)),
  );
  const near = limit?.value && highest > limit.value / 4;
  const levels = scale(Math.max(least, highest, near ? limit.value : 0));
  const x = (time) => (time - start) / (end - start);
  const y = (value) => 1 - value / levels.at(-1);
  const at = (fraction) => `${(100 * fraction).toFixed(2)}%`;
  const shown = pointer === null ? points.at(-1) : nearest(points, pointer);
  const pointing = pointer !== null && shown;
  const follow = ({ clientX, currentTarget }) => {
    const { left, width } = currentTarget.getBoundingClientRect();
    frame.point(start + ((clientX - left) / width) * (end - start));
  };
  const legend = series.map(({ key, name, color }) =>
    h(
      "li",
      { class: color },
      name,
      " ",
      h("b", {}, (shown?.[key] ?? null) === null ? "–" : format(shown[key])),
    )
  );
  return h(
    "figure",
    { class: "chart", "data-id": title },
    h(
      "figcaption",
      {},
      h("h3", {}, title),
      h("small", {}, pointing ? clock(new Date(1000 * shown.time)) : note),
    ),
    h("ul", { class: "readout" }, legend),
    h(
      "div",
      {
        class: "plot",
        role: "img",
        "aria-label": `${title}: up to ${format(highest)}`,
        onpointermove: follow,
        onpointerleave: () => frame.point(null),
      },
      levels.map((level) =>
        h(
          "div",
          { class: "level", style: { top: at(y(level)) } },
          h("span", {}, level ? format(level) : "0"),
        )
      ),
      ticks(start, end).map((time) =>
        h(
          "span",
          { class: "tick", style: { left: at(x(time)) } },
          clock(new Date(1000 * time)).slice(0, 5),
        )
      ),
      h(
        "svg",
        { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: "none" },
        series.toReversed().map((each) => line(each, points, x, y)),
      ),
      near &&
        h(
          "div",
          { class: "ceiling", style: { top: at(y(limit.value)) } },
          h("span", {}, `${limit.name} ${format(limit.value)}`),
        ),
      pointing && h("div", { class: "cursor", style: { left: at(x(shown.time)) } }),
      !points.length && h("p", { class: "no-data" }, "Waiting for the first sample"),
    ),
  );
}

// The gridlines from zero to at least `highest`, in steps of 1, 2 or 5 times a power of ten.
function scale(highest) {
  const power = 10 ** Math.floor(Math.log10(highest / 5));
  const step = power * [1, 2, 5, 10].find((factor) => 5 * factor * power >= highest);
  return Array.from({ length: Math.ceil(highest / step) + 1 }, (_, index) => index * step);
}

// At most six round times of the local day, none so close to the end that its label overflows.
function ticks(start, end) {
  const step = 60 * (TICK_MINUTES.find((minutes) => 6 * 60 * minutes >= end - start) ?? 720);
  const offset = 60 * new Date(1000 * end).getTimezoneOffset();
  const first = Math.ceil((start - offset) / step) * step + offset;
  return Array.from({ length: 6 }, (_, index) => first + index * step).filter((time) =>
    time < end - (end - start) / 25
  );
}

const nearest = (points, time) =>
  points.reduce(
    (best, point) => (Math.abs(point.time - time) < Math.abs(best.time - time) ? point : best),
    points[0],
  );

// Missing values leave a gap, and a value between two gaps becomes a dot.
function line({ key, color, area, rare }, points, x, y) {
  const runs = [[]];
  for (const [at, point] of points.entries()) {
    const idle = rare && ![at - 1, at, at + 1].some((near) => points[near]?.[key]);
    if (point[key] === null || idle) runs.push([]);
    else {runs.at(-1).push([
        (WIDTH * x(point.time)).toFixed(1),
        (HEIGHT * y(point[key])).toFixed(1),
      ]);}
  }
  const path = (close) =>
    runs.filter((run) => run.length).map((run) => `M${run.join("L")}${close(run)}`).join("");
  return h(
    "g",
    { class: color },
    area && h("path", { class: "area", d: path((run) => `V${HEIGHT}H${run[0][0]}Z`) }),
    h("path", { class: "line", d: path(() => "h0") }),
  );
}
