
// Draws each element with a `data-chart` attribute (see html/chart.rs), and keeps it up to date.
const drawCharts = (() => {
  const plots = new Map();
  const css = (name) => getComputedStyle(document.body).getPropertyValue(`--${name}`);
  const size = (element) => ({ width: element.clientWidth, height: element.clientHeight });
  const resizes = new ResizeObserver((entries) => {
    for (const { target } of entries) plots.get(target)?.plot.setSize(size(target));
  });

  function format(value, isBytes) {
    const magnitude = Math.abs(value);
    if (magnitude > 0 && (magnitude < 1e-3 || magnitude >= 1e15)) {
      return Number(value.toPrecision(3)).toExponential();
    }
    const base = isBytes ? 1024 : 1000;
    const power = magnitude < 1e4 ? 0 : Math.floor(Math.log(magnitude) / Math.log(base));
    const units = isBytes ? ["B", "KiB", "MiB", "GiB", "TiB"] : ["", "k", "M", "G", "T"];
    return Number((value / base ** power).toPrecision(4)) + units[power];
  }

  function drawMarks(plot, marks) {
    const { ctx, bbox } = plot;
    let labelsEnd = 0;
    ctx.save();
    ctx.strokeStyle = ctx.fillStyle = css("warn");
    ctx.lineWidth = devicePixelRatio;
    ctx.textAlign = "left";
    ctx.setLineDash([4 * devicePixelRatio, 3 * devicePixelRatio]);
    for (const [value, label] of Object.entries(marks)) {
      const x = plot.valToPos(Number(value), "x", true);
      if (x < bbox.left || x > bbox.left + bbox.width) continue;
      ctx.stroke(new Path2D(`M${x} ${bbox.top}v${bbox.height}`));
      if (x < labelsEnd) continue;
      ctx.fillText(` ${label}`, x, bbox.top - 8 * devicePixelRatio);
      labelsEnd = x + ctx.measureText(label).width;
    }
    ctx.restore();
  }

  function showValues(plot, chart, tip) {
    const { idx, left } = plot.cursor;
    tip.hidden = idx == null;
    if (tip.hidden) return;
    const x = plot.data[0][idx];
    tip.textContent = chart.is_time ? new Date(x * 1000).toLocaleString() : `step ${x}`;
    tip.classList.toggle("left", left > plot.width / 2);
    chart.series.forEach((series, at) => {
      const value = series.y[series.x.findLastIndex((step) => step <= x)];
      if (value == null || x > series.x.at(-1)) return;
      const row = tip.appendChild(document.createElement("span"));
      row.className = `c${at}`;
      row.textContent = `${series.label}: ${format(value, chart.is_bytes)}`;
    });
  }

  function create(element, state, data) {
    const { chart } = state;
    const tip = Object.assign(document.createElement("div"), { className: "tip legend" });
    const axis = { stroke: () => css("muted"), font: `11px ${css("font")}`, ticks: { show: false } };
    const labels = (isBytes) => (_, ticks) => ticks.map((tick) => format(tick, isBytes));
    const whole = Array.from({ length: 45 }, (_, at) => [1, 2, 5][at % 3] * 10 ** ((at / 3) | 0));
    const binary = Array.from({ length: 50 }, (_, at) => 2 ** at);
    const clock = (_, ticks, __, ___, step) => {
      const time = { timeStyle: step < 60 ? "medium" : "short", hourCycle: "h23" };
      const style = step < 86400 ? time : { month: "short", day: "numeric" };
      return ticks.map((tick) => new Date(tick * 1000).toLocaleString([], style));
    };
    const x = chart.is_time ? { values: clock } : { values: labels(false), incrs: whole };
    const y = chart.is_bytes ? { incrs: binary } : chart.is_stepped ? { incrs: whole } : {};
    const grid = { stroke: () => css("line"), width: 1 };
    const series = chart.series.map((_, at) => ({
      stroke: () => css(`c${at}`),
      fill: chart.is_time ? () => `${css(`c${at}`)}1c` : undefined,
      width: 1.75,
      pxAlign: 0,
      points: { show: () => state.chart.series[at].x.length < 2 },
      paths: chart.is_stepped ? uPlot.paths.stepped({ align: 1 }) : uPlot.paths.linear(),
    }));
    // A single value needs a range around it.
    const range = (_, min, max) => (min === max ? [min - 1, max + 1] : [min, max]);
    const fromZero = { range: (_, __, max) => [0, max * 1.1 || 1] };
    const options = {
      ...size(element),
      legend: { show: false },
      cursor: { y: false },
      scales: { x: { time: chart.is_time, range }, y: chart.is_time ? fromZero : {} },
      axes: [
        { ...axis, ...x, size: 24, space: 70, grid: { show: false } },
        { ...axis, ...y, size: 50, grid, values: labels(chart.is_bytes) },
      ],
      series: [{}, ...series],
      hooks: {
        draw: [(plot) => drawMarks(plot, state.chart.marks)],
        setCursor: [(plot) => showValues(plot, state.chart, tip)],
        setSelect: [() => (state.isZoomed = true)],
      },
    };
    state.plot = new uPlot(options, data, element);
    tip.hidden = true;
    state.plot.over.append(tip);
    state.plot.over.addEventListener("dblclick", () => (state.isZoomed = false));
    plots.set(element, state);
    resizes.observe(element);
  }

  function draw(element) {
    const [known, text] = [plots.get(element), element.dataset.chart];
    if (known?.text === text) return;
    const chart = JSON.parse(text);
    const data = uPlot.join(chart.series.map(({ x, y }) => [x, y]));
    if (known?.chart.title === chart.title && known.chart.series.length === chart.series.length) {
      Object.assign(known, { chart, text });
      known.plot.setData(data, !known.isZoomed);
    } else {
      known?.plot.destroy();
      create(element, { chart, text }, data);
    }
  }

  matchMedia("(prefers-color-scheme: dark)").addEventListener("change", () => {
    for (const { plot } of plots.values()) plot.redraw();
  });

  return () => {
    for (const [element, { plot }] of plots) {
      if (element.isConnected && element.dataset.chart) continue;
      plot.destroy();
      resizes.unobserve(element);
      plots.delete(element);
    }
    document.querySelectorAll("[data-chart]").forEach(draw);
  };
})();
