// Lays out tiles with areas proportional to their sizes, as close to square as possible (Bruls,
// Huizing and van Wijk, "Squarified Treemaps").

// `sizes` must be in descending order. Returns {x, y, width, height} for each.
export function tiles(sizes, width, height) {
  const whole = sizes.reduce((sum, size) => sum + size, 0);
  const areas = sizes.map((size) => (size * width * height) / whole);
  const placed = [];
  const free = { x: 0, y: 0, width, height };
  let row = [];
  for (const area of areas) {
    const side = Math.min(free.width, free.height);
    if (row.length && worst([...row, area], side) > worst(row, side)) {
      placed.push(...place(row, free));
      row = [];
    }
    row.push(area);
  }
  return [...placed, ...place(row, free)];
}

// The worst aspect ratio if these areas share a row of length `side`.
function worst(row, side) {
  const sum = row.reduce((total, area) => total + area, 0);
  const square = side * side;
  return Math.max((square * row[0]) / (sum * sum), (sum * sum) / (square * row.at(-1)));
}

// Place the areas along the shorter side of `free`, and shrink it accordingly.
function place(row, free) {
  const sum = row.reduce((total, area) => total + area, 0);
  const upright = free.width >= free.height;
  const depth = sum / (upright ? free.height : free.width);
  let at = upright ? free.y : free.x;
  const found = row.map((area) => {
    const length = area / depth;
    const tile = upright
      ? { x: free.x, y: at, width: depth, height: length }
      : { x: at, y: free.y, width: length, height: depth };
    at += length;
    return tile;
  });
  if (upright) {
    free.x += depth;
    free.width -= depth;
  } else {
    free.y += depth;
    free.height -= depth;
  }
  return found;
}
