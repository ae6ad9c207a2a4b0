// A line-based diff.

const LINES = 2000;
const CONTEXT = 2;

// Returns a list of {kind, line}, where kind is "plus", "minus", "same", or "gap" for omitted
// lines.
export function diff(before, after) {
  let start = 0;
  while (start < before.length && before[start] === after[start]) start++;
  let end = 0;
  while (
    end < before.length - start &&
    end < after.length - start &&
    before.at(-1 - end) === after.at(-1 - end)
  ) end++;
  const middle = changed(
    before.slice(start, before.length - end).slice(0, LINES),
    after.slice(start, after.length - end).slice(0, LINES),
  );
  const same = (line) => ({ kind: "same", line });
  const all = [
    ...before.slice(0, start).map(same),
    ...middle,
    ...before.slice(before.length - end).map(same),
  ];
  return shortened(all);
}

// The longest common subsequence, by dynamic programming from the end.
function changed(before, after) {
  const width = after.length + 1;
  const longest = new Uint16Array((before.length + 1) * width);
  for (let i = before.length - 1; i >= 0; i--) {
    for (let j = after.length - 1; j >= 0; j--) {
      longest[i * width + j] = before[i] === after[j]
        ? longest[(i + 1) * width + j + 1] + 1
        : Math.max(longest[(i + 1) * width + j], longest[i * width + j + 1]);
    }
  }
  const steps = [];
  let [i, j] = [0, 0];
  while (i < before.length || j < after.length) {
    if (i < before.length && j < after.length && before[i] === after[j]) {
      steps.push({ kind: "same", line: before[i++] });
      j++;
    } else if (
      j === after.length ||
      (i < before.length && longest[(i + 1) * width + j] >= longest[i * width + j + 1])
    ) {
      steps.push({ kind: "minus", line: before[i++] });
    } else {
      steps.push({ kind: "plus", line: after[j++] });
    }
  }
  return steps;
}

// Drop unchanged lines that are not near a change.
function shortened(steps) {
  const near = new Set();
  steps.forEach(({ kind }, at) => {
    if (kind === "same") return;
    for (let other = at - CONTEXT; other <= at + CONTEXT; other++) near.add(other);
  });
  const kept = [];
  steps.forEach((step, at) => {
    if (near.has(at)) kept.push(step);
    else if (kept.at(-1)?.kind !== "gap") kept.push({ kind: "gap", line: "⋯" });
  });
  return kept;
}
