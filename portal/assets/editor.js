// The job editor: keeps a draft in the browser, and checks the YAML while the user types.
(() => {
  const DRAFT_PREFIX = "yard-draft ";
  const DRAFT_LIFETIME_MS = 7 * 24 * 3600 * 1000;
  const DRAFTS_MAX = 20;
  // In the tab's session storage: the key of the draft that the previous page has submitted.
  const SUBMITTED_KEY = "yard-submitted";
  const CHECK_DELAY_MS = 300;
  const byId = (id) => document.getElementById(id);
  const form = byId("editor");

  // Storage throws if it is full or disabled, and the editor must still work.
  function tryStorage(action) {
    try {
      return action();
    } catch {
      return null;
    }
  }

  const readDraft = (key) => tryStorage(() => JSON.parse(localStorage.getItem(key)));

  // Only a successful submission redirects from the editor to a job's page.
  function removeSubmittedDraft() {
    if (byId("resend")) return;
    const key = sessionStorage.getItem(SUBMITTED_KEY);
    sessionStorage.removeItem(SUBMITTED_KEY);
    const wasRedirected = performance.getEntriesByType("navigation")[0]?.redirectCount > 0;
    const isJobPage = /\/jobs\/\d+$/.test(location.pathname);
    if (key && wasRedirected && isJobPage) localStorage.removeItem(key);
  }

  function removeOldDrafts() {
    const keys = Object.keys(localStorage).filter((key) => key.startsWith(DRAFT_PREFIX));
    const drafts = keys.map((key) => ({ key, savedMs: readDraft(key)?.savedMs ?? 0 }));
    drafts.sort((left, right) => right.savedMs - left.savedMs);
    for (const [index, { key, savedMs }] of drafts.entries()) {
      const isOld = index >= DRAFTS_MAX || Date.now() - savedMs > DRAFT_LIFETIME_MS;
      if (isOld) localStorage.removeItem(key);
    }
  }

  tryStorage(removeSubmittedDraft);
  tryStorage(removeOldDrafts);
  if (!form) return;

  // The buttons named "action" hide the form's property of that name.
  const editorUrl = form.getAttribute("action");
  const draftKeyOf = (url) => `${DRAFT_PREFIX}${form.elements.author.value} ${url}`;
  const draftKey = draftKeyOf(editorUrl);
  const mode = form.elements.mode.value;

  function urlOfTab(tab) {
    const url = new URL(editorUrl, document.baseURI);
    if (tab === "yaml") url.searchParams.set("mode", tab);
    return url;
  }

  function showDraftNotice(text) {
    byId("draft").hidden = false;
    byId("draft").querySelector("span").textContent = text;
  }

  function saveDraft() {
    const draft = { savedMs: Date.now(), values: Object.fromEntries(new FormData(form)) };
    if (tryStorage(() => localStorage.setItem(draftKey, JSON.stringify(draft))) === null) {
      showDraftNotice("This browser cannot store a draft. Copy the job before you leave the page.");
    }
  }

  function restoreDraft({ savedMs, values }) {
    if (values.mode !== mode) return location.replace(urlOfTab(values.mode));
    const isOutdated = (values.revision ?? "0") !== form.elements.revision.value;
    for (const control of form.querySelectorAll("input, textarea")) {
      if (control.type === "checkbox") control.checked = control.name in values;
      else if (control.type === "radio") control.checked = control.value === values[control.name];
      else control.value = values[control.name] ?? "";
      const section = control.closest("details");
      if (section && control.value) section.open = true;
    }
    const time = new Date(savedMs).toLocaleString([], { dateStyle: "medium", timeStyle: "short" });
    const notice = `Your draft from ${time} was restored. This job was not submitted.`;
    const advice = " The original has changed since: discard the draft for its current settings.";
    showDraftNotice(isOutdated ? notice + advice : notice);
    if (mode === "yaml") check();
    else byId("comments-warning").hidden = !values.commented_yaml;
  }

  let checkTimer;
  let runningCheck;

  async function fetchProblems(signal) {
    const body = new URLSearchParams(new FormData(form));
    body.set("action", "lint");
    body.delete("request_id");
    const response = await fetch(editorUrl, { method: "POST", body, signal });
    if (response.ok) return response.text();
    throw new Error(response.status === 401 ? "you are signed out" : `status ${response.status}`);
  }

  async function check() {
    runningCheck?.abort();
    const { signal } = (runningCheck = new AbortController());
    try {
      byId("problems").innerHTML = await fetchProblems(signal);
    } catch (error) {
      if (signal.aborted) return;
      const cause = error instanceof TypeError ? "the portal cannot be reached" : error.message;
      byId("problems").textContent = `Cannot check the job: ${cause}.`;
    }
    byId("spec").ariaInvalid = String(!!byId("problems").querySelector(".problem:not(.warning)"));
  }

  // Selects a line from its faulty column on.
  function selectProblem({ line, column }) {
    const editor = byId("spec");
    const lines = editor.value.split("\n").slice(0, Number(line));
    const end = lines.join("\n").length;
    editor.focus();
    editor.setSelectionRange(end - lines.at(-1).length + Math.max(column - 1, 0), end);
    const lineHeight = parseFloat(getComputedStyle(editor).lineHeight);
    editor.scrollTop = line * lineHeight - editor.clientHeight / 2;
  }

  form.addEventListener("input", () => {
    saveDraft();
    clearTimeout(checkTimer);
    if (mode === "yaml") checkTimer = setTimeout(check, CHECK_DELAY_MS);
  });
  form.addEventListener("submit", ({ submitter }) => {
    if (submitter?.name === "action") return;
    saveDraft();
    tryStorage(() => sessionStorage.setItem(SUBMITTED_KEY, draftKey));
  });
  form.addEventListener("click", ({ target }) => {
    if (target.dataset.line) selectProblem(target.dataset);
  });
  byId("draft").querySelector("button").addEventListener("click", () => {
    tryStorage(() => localStorage.removeItem(draftKey));
    location.replace(urlOfTab(mode));
  });

  const draft = readDraft(draftKey);
  if ("posted" in form.dataset) {
    // A clone of other tasks has another URL, and its draft moves with it.
    const postedKey = draftKeyOf(`submit${location.search}`);
    const posted = readDraft(postedKey);
    if (posted) {
      form.elements.revision.value = posted.values?.revision ?? "0";
      localStorage.removeItem(postedKey);
      saveDraft();
    }
    // A reload must restore the draft, and not post the older values again.
    history.replaceState(null, "", urlOfTab(mode));
    form.querySelector("[data-line]")?.click();
  } else if (draft?.values) {
    restoreDraft(draft);
  }
})();
