
// The user's chart settings. The browser stores them, and they apply to all pages.
const chartSettings = (() => {
  const STORAGE_KEY = "yard-chart-settings";
  const TOGGLED_CHARTS_MAX = 500;

  function read() {
    let stored = {};
    try {
      stored = JSON.parse(localStorage.getItem(STORAGE_KEY)) ?? {};
    } catch {
      // The browser denies storage, or the value is damaged: use the defaults.
    }
    const list = (value) => (Array.isArray(value) ? value : []);
    return {
      smoothing: stored.smoothing > 0 && stored.smoothing < 1 ? Number(stored.smoothing) : 0,
      xAxis: Object.hasOwn(chartAxes.x, stored.xAxis) ? stored.xAxis : "step",
      // The ids of the charts with a log scale, and of those with a larger view.
      log: list(stored.log),
      large: list(stored.large),
    };
  }

  const settings = read();

  function change(changes) {
    Object.assign(settings, changes);
    try {
      localStorage.setItem(STORAGE_KEY, JSON.stringify(settings));
    } catch {
      // The settings last until the page is reloaded.
    }
    drawCharts();
  }

  addEventListener("input", ({ target }) => {
    if (target.id === "smoothing") change({ smoothing: target.valueAsNumber });
    if (target.id === "x-axis") change({ xAxis: target.value });
  });
  addEventListener("click", ({ target }) => {
    const name = target.closest?.("[data-chart-toggle]")?.dataset.chartToggle;
    if (!name) return;
    const figure = target.closest("figure");
    const others = settings[name].filter((id) => id !== figure.id);
    const ids = settings[name].includes(figure.id) ? others : [...others, figure.id];
    change({ [name]: ids.slice(-TOGGLED_CHARTS_MAX) });
    if (name === "large") figure.scrollIntoView({ block: "nearest" });
  });
  // Another tab has changed the settings.
  addEventListener("storage", ({ key }) => {
    if (key !== STORAGE_KEY) return;
    Object.assign(settings, read());
    drawCharts();
  });
  return settings;
})();

// Draws each element with a `data-chart` attribute (see html/chart.rs), and keeps it up to date.
const drawCharts = (() => {
  // The argument of `uPlot.join` that extends a gap across the x values of other curves.
  const EXPAND_GAPS = 2;
  // The settings do not apply to a time series, whose steps are already wall times.
  const TIME_SERIES_VIEW = {
    xAxis: "step",
    axisKind: "wall",
    smoothing: 0,
    isLog: false,
    breaksAtRestarts: true,
  };
  // For each element: its JSON `text`, the parsed `chart`, the `view` (the settings that apply to
  // it), its `curves`, their y `scale`, and uPlot's `plot`.
  const states = new Map();
  const css = (name) => getComputedStyle(document.body).getPropertyValue(`--${name}`);
  const size = (element) => ({ width: element.clientWidth, height: element.clientHeight });
  const resizes = new ResizeObserver((entries) => {
    for (const { target } of entries) states.get(target)?.plot.setSize(size(target));
  });

  function isVisible(plot, x) {
    return x >= plot.scales.x.min && x <= plot.scales.x.max;
  }

  function drawRestarts(plot, { chart, curves }) {
    // The curves of different runs restart independently. Those of a task's nodes restart together.
    if (curves.length > 1 && !chart.is_time) return;
    const { ctx, bbox } = plot;
    let labelsEnd = 0;
    ctx.save();
    ctx.strokeStyle = ctx.fillStyle = css("warn");
    ctx.lineWidth = devicePixelRatio;
    ctx.textAlign = "left";
    ctx.setLineDash([4 * devicePixelRatio, 3 * devicePixelRatio]);
    for (const restart of curves[0].restarts.filter(({ x }) => isVisible(plot, x))) {
      const label = ` attempt ${restart.attempt}`;
      const width = ctx.measureText(label).width;
      const lineX = plot.valToPos(restart.x, "x", true);
      const labelX = Math.min(lineX, ctx.canvas.width - width);
      ctx.stroke(new Path2D(`M${lineX} ${bbox.top}v${bbox.height}`));
      if (labelX < labelsEnd) continue;
      ctx.fillText(label, labelX, bbox.top - 8 * devicePixelRatio);
      labelsEnd = labelX + width;
    }
    ctx.restore();
  }

  // Marks each NaN or infinite value with a triangle at the top of the chart.
  function drawNonFiniteValues(plot, { curves }) {
    const { ctx, bbox } = plot;
    const side = 8 * devicePixelRatio;
    ctx.save();
    curves.forEach((curve, index) => {
      ctx.fillStyle = css(curves.length > 1 ? `c${index}` : "bad");
      for (const x of curve.nonFiniteXs.filter((x) => isVisible(plot, x))) {
        const tip = `M${plot.valToPos(x, "x", true)} ${bbox.top}`;
        ctx.fill(new Path2D(`${tip}l${side / 2} ${side}h${-side}z`));
      }
    });
    ctx.restore();
  }

  function showTooltip(plot, { chart, view, curves }, tooltip) {
    const { idx, left } = plot.cursor;
    const x = plot.data[0][idx];
    tooltip.hidden = x == null;
    if (tooltip.hidden) return;
    tooltip.textContent = chartAxes.x[view.axisKind].describe(x);
    tooltip.classList.toggle("left", left > plot.over.clientWidth / 2);
    const format = (value) => chartAxes.formatNumber(value, chart.is_bytes);
    curves.forEach((curve, curveIndex) => {
      const index = chartData.indexAt(curve, x, chart.is_stepped);
      const raw = curve.raw[index];
      if (raw == null && !curve.nonFiniteXs.includes(curve.x[index])) return;
      let text = raw === null ? "NaN or infinity" : format(raw);
      if (raw !== null && view.smoothing) text += `, smoothed ${format(curve.smoothed[index])}`;
      const row = tooltip.appendChild(document.createElement("span"));
      row.className = `c${curveIndex}`;
      row.textContent = `${curve.label}: ${text}`;
    });
  }

  // The options of uPlot's series: with smoothing, first the faint raw curves; then the main ones.
  function seriesOptions({ chart, view, curves }) {
    const isFilled = chart.is_stepped || (chart.is_time && curves.length === 1);
    const optionsOf = (index, opacity) => ({
      stroke: () => css(`c${index}`) + opacity,
      pxAlign: 0,
      paths: chart.is_stepped ? uPlot.paths.stepped({ align: 1 }) : uPlot.paths.linear(),
      points: {
        show: false,
        size: 5,
        fill: () => css(`c${index}`) + opacity,
        filter: (plot, column) => chartData.isolatedIndexes(plot.data[column]),
      },
    });
    const faintCurves = curves.map((_, index) => ({ ...optionsOf(index, "40"), width: 1 }));
    const mainCurves = curves.map((_, index) => ({
      ...optionsOf(index, ""),
      fill: isFilled ? () => `${css(`c${index}`)}1c` : undefined,
      width: 1.75,
    }));
    return [{}, ...(view.smoothing ? faintCurves : []), ...mainCurves];
  }

  function createPlot(element, state, data) {
    const { chart, view } = state;
    const tooltip = Object.assign(document.createElement("div"), { className: "tip legend" });
    const font = `11px ${css("font")}`;
    const axis = { stroke: () => css("muted"), font, ticks: { show: false } };
    const yOptions = chartAxes.yOptions(chart, view.isLog, (at) => state.scale.toValue(at));
    const xAxis = chartAxes.x[view.axisKind];
    const xRange = (_, min, max) => [min, Math.max(max, min + xAxis.spanMin)];
    const yRange = (_, min, max) =>
      chartAxes.yRange(min, max, { isLog: view.isLog, startsAtZero: chart.is_time });
    const options = {
      ...size(element),
      legend: { show: false },
      cursor: { y: false },
      scales: { x: { time: view.axisKind === "wall", range: xRange }, y: { range: yRange } },
      axes: [
        { ...axis, ...xAxis.options, size: 24, grid: { show: false } },
        { ...axis, ...yOptions, space: 24, grid: { stroke: () => css("line"), width: 1 } },
      ],
      series: seriesOptions(state),
      hooks: {
        draw: [(plot) => drawRestarts(plot, state), (plot) => drawNonFiniteValues(plot, state)],
        setCursor: [(plot) => showTooltip(plot, state, tooltip)],
        setSelect: [(plot) => (state.zoom = selectedRange(plot) ?? state.zoom)],
      },
    };
    const plot = new uPlot(options, data, element);
    tooltip.hidden = true;
    plot.over.append(tooltip);
    plot.over.addEventListener("dblclick", () => (state.zoom = null));
    return plot;
  }

  function selectedRange(plot) {
    const { left, width } = plot.select;
    return width ? { min: plot.posToVal(left, "x"), max: plot.posToVal(left + width, "x") } : null;
  }

  // The settings that apply to a chart.
  function viewOf(chart, id) {
    const { xAxis, smoothing, log } = chartSettings;
    if (chart.is_time) return TIME_SERIES_VIEW;
    const breaksAtRestarts = xAxis !== "step";
    return { xAxis, axisKind: xAxis, smoothing, isLog: log.includes(id), breaksAtRestarts };
  }

  // The columns of uPlot, in the order of `seriesOptions`.
  function joinCurves({ view, curves, scale }) {
    const tablesOf = (name) => curves.map((curve) => [curve.x, curve[name].map(scale.toPosition)]);
    const tables = [...(view.smoothing ? tablesOf("raw") : []), ...tablesOf("smoothed")];
    return uPlot.join(tables, tables.map(() => [0, EXPAND_GAPS]));
  }

  function draw(element) {
    const state = states.get(element) ?? {};
    const text = element.dataset.chart;
    const chart = text === state.text ? state.chart : JSON.parse(text);
    const { id } = element.closest("figure");
    const view = viewOf(chart, id);
    if (text === state.text && JSON.stringify(view) === JSON.stringify(state.view)) return;
    if (id !== state.id || view.axisKind !== state.view.axisKind) state.zoom = null;
    const curves = chart.series.map((series) => chartData.toCurve(series, view));
    const scale = chartAxes.yScale(curves, view.isLog);
    // uPlot cannot change its axes or its number of series.
    const layout = [id, curves.length, view.axisKind, view.isLog, view.smoothing > 0].join();
    const hasSameLayout = layout === state.layout;
    Object.assign(state, { id, text, chart, view, curves, scale, layout });
    if (hasSameLayout) {
      state.plot.setData(joinCurves(state), !state.zoom);
    } else {
      state.plot?.destroy();
      state.plot = createPlot(element, state, joinCurves(state));
    }
    if (state.zoom) state.plot.setScale("x", state.zoom);
    states.set(element, state);
    resizes.observe(element);
  }

  // The server does not know the settings, so each update of the page resets the controls.
  function showSettings() {
    const slider = document.getElementById("smoothing");
    if (slider) {
      slider.value = chartSettings.smoothing;
      document.getElementById("smoothing-value").textContent = chartSettings.smoothing;
      const select = document.getElementById("x-axis");
      if (select.value !== chartSettings.xAxis) select.value = chartSettings.xAxis;
    }
    for (const button of document.querySelectorAll("[data-chart-toggle]")) {
      const ids = chartSettings[button.dataset.chartToggle];
      button.setAttribute("aria-pressed", ids.includes(button.closest("figure").id));
    }
  }

  function showLogScaleNote(element, { view, curves }) {
    const isLeftOut = (value) => value !== null && value <= 0;
    const count = view.isLog ? curves.flatMap(({ raw }) => raw).filter(isLeftOut).length : 0;
    const values = count === 1 ? "1 value" : `${count} values`;
    const note = element.closest("figure").querySelector(".log-scale-note");
    note.hidden = count === 0;
    note.textContent = count ? `The log scale leaves out ${values} of zero or less.` : "";
  }

  matchMedia("(prefers-color-scheme: dark)").addEventListener("change", () => {
    for (const { plot } of states.values()) plot.redraw();
  });

  return () => {
    showSettings();
    for (const [element, { plot }] of states) {
      if (element.isConnected && element.dataset.chart) continue;
      plot.destroy();
      resizes.unobserve(element);
      states.delete(element);
    }
    document.querySelectorAll("[data-chart]").forEach(draw);
    for (const [element, state] of states) showLogScaleNote(element, state);
  };
})();
