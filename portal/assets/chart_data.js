
// Computes the curves that `charts.js` draws. A series is as in html/chart/series.rs.
const chartData = (() => {
  // The x value of a series' point. `xAxis` is "step", "elapsed" or "wall"; times are in seconds.
  function xOf(series, index, xAxis) {
    if (xAxis === "step") return series.x[index];
    const startMs = xAxis === "wall" ? series.start_wall_ms : 0;
    return (startMs + series.elapsed_ms[index]) / 1000;
  }

  // The debiased exponential moving average, as in TensorBoard. `weight` is below 1. A missing
  // value stays missing, and does not affect the average.
  function smooth(values, weight) {
    let average = 0;
    let totalWeight = 0;
    return values.map((value) => {
      if (value === null) return null;
      totalWeight = totalWeight * weight + 1;
      // This form keeps a constant series exactly constant, and cannot overflow.
      average += value / totalWeight - average / totalWeight;
      return average;
    });
  }

  // A series as columns that are sorted by x. Of several points with the same x, the last is kept.
  // With `breaksAtRestarts`, no line crosses the time between two attempts.
  function toCurve(series, { xAxis, smoothing, breaksAtRestarts }) {
    const points = new Map(series.y.map((value, index) => [xOf(series, index, xAxis), value]));
    const nonFiniteXs = [...points.keys()].filter((x) => points.get(x) === null);
    const restarts = series.restarts.map(({ attempt, index, step }) => {
      const start = xOf(series, index, xAxis);
      if (breaksAtRestarts && index > 0) {
        const middle = (xOf(series, index - 1, xAxis) + start) / 2;
        if (!points.has(middle)) points.set(middle, null);
      }
      return { attempt, x: xAxis === "step" ? step : start };
    });
    const x = [...points.keys()].sort((a, b) => a - b);
    const raw = x.map((key) => points.get(key));
    const smoothed = smoothing ? smooth(raw, smoothing) : raw;
    return { label: series.label, x, raw, smoothed, nonFiniteXs, restarts };
  }

  // The indexes of values that have no neighbor to draw a line to. In a joined column, `null` is a
  // gap, and `undefined` is an x of another curve.
  function isolatedIndexes(column) {
    const own = [...column.keys()].filter((index) => column[index] !== undefined);
    const hasValue = (position) => column[own[position]] != null;
    return own.filter((_, at) => hasValue(at) && !hasValue(at - 1) && !hasValue(at + 1));
  }

  // The index of the point that the tooltip shows at `x`, or -1 outside the curve. On a stepped
  // curve, that is the previous point, and otherwise the nearest.
  function indexAt(curve, x, isStepped) {
    const previous = curve.x.findLastIndex((other) => other <= x);
    if (previous < 0 || x > curve.x.at(-1)) return -1;
    const isNextCloser = curve.x[previous + 1] - x < x - curve.x[previous];
    return isNextCloser && !isStepped ? previous + 1 : previous;
  }

  return { toCurve, isolatedIndexes, indexAt };
})();
