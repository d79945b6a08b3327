
// Keeps a page live. The server renders everything; the page asks for its own address again, and
// merges the answer. No connection stays busy, so the number of tabs is not limited.
(() => {
  const HIDDEN_MS = 15000;
  const SIGN_IN_POLL_MS = 1500;
  const TIMEOUT_MS = 20000;
  // A page waits this many times as long as its last request took, so a slow cluster gets fewer.
  const REST = 3;
  const WIDE_TABLE_COLUMNS_MIN = 5;
  const byId = (id) => document.getElementById(id);
  const edited = new WeakSet();
  let version = "none";
  let submittedToken = null;
  let wake = () => {};

  function localizeTimes(root) {
    const style = new Intl.DateTimeFormat([], { dateStyle: "medium", timeStyle: "short" });
    for (const time of root.querySelectorAll("time")) {
      time.textContent = style.format(new Date(time.dateTime));
    }
  }

  // On a phone, tables.css shows each row of a wide table as a block, in which a cell needs its
  // column's title. The job list has its own layout; comparisons and previews keep their columns.
  function labelWideTables(root) {
    for (const table of root.querySelectorAll(".scroll > table:not(.differences)")) {
      const titles = [...table.querySelectorAll("th")].map((cell) => cell.textContent);
      const isWide = titles.length >= WIDE_TABLE_COLUMNS_MIN || table.querySelector(".sentence");
      if (!isWide || table.closest(".job-table, #preview")) continue;
      table.classList.add("stacked");
      for (const cell of table.querySelectorAll("td")) {
        cell.dataset.title = titles[cell.cellIndex] ?? "";
        const isAbsent = !cell.querySelector("svg, input") && /^-?$/.test(cell.textContent.trim());
        cell.classList.toggle("absent", isAbsent);
      }
    }
  }

  function isReading(log) {
    const selection = getSelection();
    const isSelecting = !selection.isCollapsed && log.contains(selection.anchorNode);
    return isSelecting || log.scrollHeight - log.scrollTop - log.clientHeight > 40;
  }

  // An update leaves alone what the user is working with.
  function beforeNodeMorphed(old, next) {
    if (old.dataset?.chart && next.dataset?.chart) {
      old.dataset.chart = next.dataset.chart;
      old.ariaLabel = next.ariaLabel;
      return false;
    }
    if (old.nodeName === "DETAILS") next.open = old.open;
    if (old.id === "filters") return !edited.has(old) && !old.contains(document.activeElement);
    if (old.matches?.("form:not(dialog > *):has(.problem)")) return false;
    if (old.id === "log" && document.body.classList.contains("reading")) return false;
    return !(old.nodeName === "DIALOG" && old.open) && !old.isEqualNode(next);
  }

  function merge(html) {
    const template = Object.assign(document.createElement("template"), { innerHTML: html });
    localizeTimes(template.content);
    labelWideTables(template.content);
    const isPaused = document.body.classList.toggle("reading", !!byId("log") && isReading(byId("log")));
    Idiomorph.morph(byId("live"), template.content.firstChild, { callbacks: { beforeNodeMorphed } });
    if (isPaused) version = "none";
    else scrollToEnd();
    drawCharts();
  }

  function scrollToEnd() {
    const log = document.querySelector(".log.end");
    if (log) log.scrollTop = log.scrollHeight;
  }

  // Returns why the page could not be updated, if so.
  async function update() {
    const { user } = document.querySelector("aside").dataset;
    const headers = { "yard-version": version, "yard-user": user };
    const options = { headers, signal: AbortSignal.timeout(TIMEOUT_MS) };
    const response = await fetch(location.href, options).catch(() => null);
    const text = await response?.text().catch(() => null);
    if (text == null) return "the portal cannot be reached";
    if (response.status === 401) return location.reload();
    if (response.status === 204) return "";
    if (response.headers.get("content-type") === "application/json") return JSON.parse(text).message;
    if (!response.headers.has("yard-version")) return `HTTP status ${response.status}`;
    version = response.headers.get("yard-version");
    merge(text);
    return "";
  }

  async function follow() {
    let restMs = 0;
    while (Number(byId("live")?.dataset.refresh)) {
      const pauseMs = document.hidden ? HIDDEN_MS : Math.max(byId("live").dataset.refresh, restMs);
      await new Promise((resolve) => setTimeout((wake = resolve), pauseMs));
      const began = performance.now();
      const problem = await update();
      restMs = problem ? 2000 : Math.min(REST * (performance.now() - began), HIDDEN_MS);
      byId("offline").hidden = !problem;
      byId("offline").textContent = problem ? `This page is not up to date: ${problem}. Retrying.` : "";
    }
  }

  // The sign-in page continues once another tab has signed in, unless it holds a token itself.
  async function waitForSignIn() {
    const url = document.querySelector("[data-resume]")?.dataset.resume;
    let isLeaving = false;
    addEventListener("beforeunload", () => (isLeaving = true));
    addEventListener("pageshow", () => (isLeaving = false));
    while (url) {
      await new Promise((resolve) => setTimeout((wake = resolve), SIGN_IN_POLL_MS));
      const response = await fetch(url, { redirect: "manual" }).catch(() => null);
      const isSignedIn = response?.type === "opaqueredirect";
      if (isSignedIn && !isLeaving && !byId("token").value) return location.replace(url);
    }
  }

  function takeToken() {
    if (!byId("token") || !location.hash.startsWith("#yard-")) return;
    byId("token").value = location.hash.slice(1);
    history.replaceState(null, "", location.pathname + location.search);
    byId("token").form.querySelector("button").focus();
  }

  addEventListener("click", ({ target }) => {
    if (target.dataset.opens) byId(target.dataset.opens).showModal();
  });
  addEventListener("keydown", (event) => {
    const search = document.querySelector("[name=q]");
    if (event.key !== "/" || event.target.closest("input, textarea, select, dialog")) return;
    // Leaving a form would lose its input.
    if (!search && (!byId("live") || event.target.closest("main form"))) return;
    event.preventDefault();
    if (search) search.focus();
    else location.assign(new URL("jobs#search", document.baseURI));
  });
  // A sign-in link works once, and a second submission would drop the answer to the first.
  addEventListener("submit", (event) => {
    if (event.target !== byId("token")?.form) return;
    if (submittedToken === byId("token").value) event.preventDefault();
    submittedToken = byId("token").value;
  });
  addEventListener("pageshow", () => (submittedToken = null));
  addEventListener("input", ({ target }) => target.form && edited.add(target.form));
  addEventListener("visibilitychange", () => wake());
  // A password input would silently join the lines of a pasted key.
  byId("secret")?.addEventListener("paste", (event) => {
    if (!/[\r\n]/.test(event.clipboardData.getData("text").trim())) return;
    event.preventDefault();
    alert("This value has several lines. Store it with the command below the form.");
  });
  addEventListener("hashchange", takeToken);
  takeToken();
  if (location.hash === "#search") document.querySelector("[name=q]")?.focus();
  localizeTimes(document);
  labelWideTables(document);
  scrollToEnd();
  drawCharts();
  follow();
  waitForSignIn();
})();
