
// The scales, ticks and labels of the axes that `charts.js` draws.
const chartAxes = (() => {
  const CHARACTER_PX = 6.5;
  const HOUR_S = 3600;
  const DAY_S = 24 * HOUR_S;
  const WHOLE_STEPS = range(48).map((at) => [1, 2, 5][at % 3] * 10 ** Math.floor(at / 3));
  const BINARY_STEPS = range(50).map((at) => 2 ** at);
  const DURATION_STEPS = [
    ...[0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5],
    ...[1, 60].flatMap((unit) => [1, 2, 5, 10, 15, 30].map((count) => count * unit)),
    ...[1, 2, 3, 6, 12].map((count) => count * HOUR_S),
    ...WHOLE_STEPS.slice(0, 18).map((count) => count * DAY_S),
  ];
  // uPlot treats 30 days as a month, and 365 days as a year.
  const CLOCK_STEPS = [
    ...DURATION_STEPS.filter((seconds) => seconds >= 1 && seconds <= 10 * DAY_S),
    ...[15, 30, 60, 90, 180, 365, 730, 1825, 3650, 9125].map((count) => count * DAY_S),
  ];

  function range(length, first = 0) {
    return Array.from({ length }, (_, at) => first + at);
  }

  function formatNumber(value, isBytes, digits = 4) {
    const magnitude = Math.abs(value);
    if (magnitude > 0 && (magnitude < 1e-3 || magnitude >= 1e15)) {
      return Number(value.toPrecision(digits)).toExponential();
    }
    const base = isBytes ? 1024 : 1000;
    const units = isBytes ? ["B", "KiB", "MiB", "GiB", "TiB"] : ["", "k", "M", "G", "T"];
    const isShort = magnitude < (isBytes ? base : 1e4);
    const power = isShort ? 0 : units.findLastIndex((_, at) => magnitude >= base ** at);
    return Number((value / base ** power).toPrecision(digits)) + units[power];
  }

  // Uses as many digits as it takes to distinguish the ticks.
  function formatTicks(ticks, isBytes) {
    const withDigits = (digits) => ticks.map((tick) => formatNumber(tick, isBytes, digits));
    const areDistinct = (digits) => new Set(withDigits(digits)).size === ticks.length;
    return withDigits(range(12, 4).find(areDistinct) ?? 4);
  }

  // Such as "2h30m" or "1.5s".
  function formatDuration(seconds) {
    const parts = [
      [Math.floor(seconds / DAY_S), "d"],
      [Math.floor(seconds / HOUR_S) % 24, "h"],
      [Math.floor(seconds / 60) % 60, "m"],
      [Number((seconds % 60).toFixed(3)), "s"],
    ];
    return parts.filter(([count]) => count > 0).flat().join("") || "0s";
  }

  function formatClock(seconds, stepSeconds) {
    const date = new Date(Math.round(seconds * 1000));
    const isMidnight = date.getTime() === new Date(date).setHours(0, 0, 0, 0);
    if (isMidnight) return date.toLocaleString([], { month: "short", day: "numeric" });
    const style = { hour: "2-digit", minute: "2-digit", hourCycle: "h23" };
    if (stepSeconds < 60) style.second = "2-digit";
    return date.toLocaleString([], style);
  }

  // For each kind of x axis: the text of a position, the narrowest range that has several labels,
  // and the axis options of uPlot. `space` is the minimum distance between labels, in pixels.
  const x = {
    step: {
      describe: (step) => `step ${step}`,
      spanMin: 1,
      options: {
        incrs: WHOLE_STEPS,
        // Zooming in lengthens the labels.
        space: (_, __, min, max) => 38 + CHARACTER_PX * Math.log10(Math.max(1, max / (max - min))),
        values: (_, ticks) => formatTicks(ticks, false),
      },
    },
    elapsed: {
      describe: (seconds) => `after ${formatDuration(seconds)}`,
      spanMin: 0.002,
      options: {
        incrs: DURATION_STEPS,
        space: 50,
        values: (_, ticks) => ticks.map(formatDuration),
      },
    },
    wall: {
      describe: (seconds) => new Date(seconds * 1000).toLocaleString(),
      spanMin: 3,
      options: {
        incrs: CLOCK_STEPS,
        space: 58,
        values: (_, ticks, __, ___, step) => ticks.map((tick) => formatClock(tick, step)),
      },
    },
  };

  // Converts between values and positions on the y axis. uPlot gets only positions, because it
  // cannot place ticks among extreme values, such as those of a diverging loss.
  function yScale(curves, isLog) {
    if (isLog) {
      const toPosition = (value) => (value > 0 ? Math.log10(value) : null);
      return { toPosition, toValue: (position) => 10 ** position };
    }
    const largest = curves.flatMap(({ raw }) => raw).reduce((a, b) => Math.max(a, Math.abs(b)), 0);
    const isExtreme = largest >= 1e15 || (largest > 1e-300 && largest < 1e-6);
    const unit = isExtreme ? 10 ** Math.floor(Math.log10(largest)) : 1;
    return {
      toPosition: (value) => (value === null ? null : value / unit),
      toValue: (position) => position * unit,
    };
  }

  // The range of positions, with a margin around the data.
  function yRange(min, max, { isLog, startsAtZero }) {
    if (min == null) return [0, 1];
    if (startsAtZero) return [0, max * 1.1 || 1];
    const flatMargin = Math.abs(max) * 0.1 || 1;
    const margin = min === max ? flatMargin : Math.max((max - min) * 0.06, Math.abs(max) * 1e-9);
    return [isLog || min < 0 ? min - margin : Math.max(0, min - margin), max + margin];
  }

  // The positions of round values on a log scale, from 10^min to 10^max.
  function logTicks(min, max) {
    const decades = max - min;
    const exponents = range(Math.ceil(decades) + 1, Math.floor(min));
    let positions;
    if (decades > 2.5) {
      positions = exponents.filter((exponent) => exponent % Math.ceil(decades / 6) === 0);
    } else if (decades > 1) {
      positions = exponents.flatMap((power) => [1, 2, 5].map((digit) => power + Math.log10(digit)));
    } else {
      const roughStep = (10 ** max - 10 ** min) / 5;
      const unit = 10 ** Math.floor(Math.log10(roughStep));
      const step = unit * [1, 2, 5, 10].find((digit) => digit * unit >= roughStep);
      positions = range(6, Math.ceil(10 ** min / step)).map((count) => Math.log10(count * step));
    }
    return positions.filter((position) => position >= min && position <= max);
  }

  // The axis options of uPlot. `toValue` converts a position.
  function yOptions(chart, isLog, toValue) {
    const widest = (labels) => Math.max(3, ...(labels ?? []).map((label) => label.length));
    const options = {
      size: (_, labels) => Math.ceil(16 + CHARACTER_PX * widest(labels)),
      values: (_, ticks) => formatTicks(ticks.map(toValue), chart.is_bytes),
    };
    if (isLog) return { ...options, splits: (_, __, min, max) => logTicks(min, max) };
    if (chart.is_bytes) return { ...options, incrs: BINARY_STEPS };
    return chart.is_stepped ? { ...options, incrs: WHOLE_STEPS } : options;
  }

  return { formatNumber, x, yScale, yRange, yOptions };
})();
