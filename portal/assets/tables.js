// Row selection in tables, and the dialog that cancels one task.
(() => {
  const COMPARED_MAX = 8;
  const LABELS_SHOWN_MAX = 12;
  // Carries the selection to the next page of the same table.
  const STORAGE_KEY = `selection ${location.pathname}`;
  const byId = (id) => document.getElementById(id);
  const checkboxes = () => [...document.querySelectorAll("[data-selects]")];
  // The label and operations of each selected row. A row stays selected even if an update moves it
  // off the page.
  const selection = new Map(JSON.parse(sessionStorage.getItem(STORAGE_KEY)));
  sessionStorage.removeItem(STORAGE_KEY);
  const observer = new MutationObserver(showSelection);

  function setSelected(checkbox, isSelected) {
    const { selects, label, operations } = checkbox.dataset;
    if (isSelected) selection.set(selects, { label, operations: operations.split(" ") });
    else selection.delete(selects);
  }

  // Also runs after each update of the page, which resets what this function has changed.
  function showSelection() {
    if (!byId("selection")) return;
    const boxes = checkboxes();
    for (const checkbox of boxes) {
      checkbox.checked = selection.has(checkbox.dataset.selects);
      setSelected(checkbox, checkbox.checked);
    }
    if (byId("select-all")) {
      const checkedCount = boxes.filter((checkbox) => checkbox.checked).length;
      byId("select-all").checked = checkedCount > 0 && checkedCount === boxes.length;
      byId("select-all").indeterminate = checkedCount > 0 && checkedCount < boxes.length;
    }
    showToolbar();
    observer.takeRecords();
  }

  function showToolbar() {
    const operations = new Set([...selection.values()].flatMap((row) => row.operations));
    const canCompare = selection.size >= 2 && selection.size <= COMPARED_MAX;
    const runs = new URLSearchParams([...selection.keys()].map((selector) => ["run", selector]));
    byId("selection").hidden = selection.size === 0;
    byId("selection-count").textContent = `${selection.size} selected`;
    for (const button of document.querySelectorAll("[data-operation]")) {
      button.hidden = !operations.has(button.dataset.operation);
    }
    byId("compare-selection").href = `compare?${runs}`;
    byId("compare-selection").hidden = !canCompare;
    byId("compare-hint").hidden = canCompare;
  }

  function fillSelectionDialog(dialog, operation) {
    const rows = [...selection].filter(([, row]) => row.operations.includes(operation));
    const labels = rows.map(([, row]) => row.label);
    const omitted = labels.splice(LABELS_SHOWN_MAX);
    if (omitted.length > 0) labels.push(`and ${omitted.length} more`);
    const scope = rows.length < selection.size ? "Applies only to " : "";
    dialog.querySelector(".selected-labels").textContent = scope + labels.join(", ");
    dialog.querySelector("[name=jobs]").value = rows.map(([selector]) => selector).join(",");
  }

  function fillTaskDialog(dialog, task) {
    dialog.querySelector(".task-index").textContent = task;
    dialog.querySelector("[name=task]").value = task;
  }

  addEventListener("change", ({ target }) => {
    if (target.dataset.selects) setSelected(target, target.checked);
    else if (target.id !== "select-all") return;
    else for (const checkbox of checkboxes()) setSelected(checkbox, target.checked);
    showSelection();
  });
  addEventListener("click", ({ target }) => {
    const { opens, operation, task } = target.dataset;
    if (target.matches(".pager a")) {
      sessionStorage.setItem(STORAGE_KEY, JSON.stringify([...selection]));
    }
    if (opens && operation) fillSelectionDialog(byId(opens), operation);
    if (opens && task) fillTaskDialog(byId(opens), task);
    if (target.id === "clear-selection") {
      selection.clear();
      showSelection();
      byId("select-all")?.focus();
    }
  });
  if (byId("selection")) {
    const changes = { subtree: true, childList: true, attributes: true };
    observer.observe(byId("live"), changes);
    showSelection();
  }
})();
