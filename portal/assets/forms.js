
// The request ids of forms, and the forms that show their errors in place; see forms.rs.
(() => {
  const ID_FIELD = "request_id";
  const idInputs = () => [...document.querySelectorAll(`[name=${ID_FIELD}]`)];
  let requestId = idInputs()[0]?.value;

  // A dialog that is opened again, or a page from the history, is for another action.
  function renewRequestId() {
    requestId = crypto.getRandomValues(new Uint32Array(4)).join("-");
    for (const input of idInputs()) input.value = requestId;
  }

  function clearProblem(form) {
    form?.querySelector(".problem")?.remove();
    form?.querySelector("[aria-invalid]")?.removeAttribute("aria-invalid");
  }

  // `problem` is HTML. `field` may be a path, such as resources.memory for the input memory.
  function showProblem(form, { field = "", problem }) {
    const isNamed = ({ name, type }) => type !== "hidden" && name && `.${field}`.endsWith(`.${name}`);
    const input = [...form.elements].find(isNamed);
    const group = input?.closest("fieldset") ?? input?.closest("label");
    const line = Object.assign(document.createElement("p"), { innerHTML: problem, role: "alert" });
    line.className = "problem capitalized";
    clearProblem(form);
    if (group) {
      // A label may end with the current value, in parentheses.
      line.prepend(`${group.firstElementChild.textContent.split(" (")[0]}: `);
      group.after(line);
      input.ariaInvalid = "true";
    } else {
      form.lastElementChild.before(line);
    }
    const dialog = form.closest("dialog");
    if (dialog?.open === false) dialog.showModal();
    input?.focus();
  }

  async function post(form, submitter) {
    const body = new URLSearchParams(new FormData(form, submitter));
    const options = { method: "POST", body, headers: { "yard-form": "true" } };
    const response = await fetch(form.getAttribute("action"), options).catch(() => null);
    // Without a session, the answer is the sign-in page.
    if (response?.status === 401) return location.reload();
    const result = await response?.json().catch(() => null);
    if (result?.location) return location.assign(result.location);
    const problem = "The portal did not answer. Send the form again: it will not act twice.";
    showProblem(form, result ?? { problem });
  }

  addEventListener("submit", (event) => {
    const { target: form, submitter } = event;
    if ((submitter?.formMethod || form.method) !== "post") return;
    // An update of the page removes the id.
    if (!form.elements[ID_FIELD]) {
      const input = { type: "hidden", name: ID_FIELD, value: requestId };
      form.prepend(Object.assign(document.createElement("input"), input));
    }
    if (!form.closest("dialog, #live:not([data-refresh='0'])")) return;
    event.preventDefault();
    post(form, submitter);
  });
  addEventListener("click", ({ target }) => {
    if (!target.dataset.opens) return;
    renewRequestId();
    clearProblem(document.getElementById(target.dataset.opens));
  });
  addEventListener("pageshow", ({ persisted }) => persisted && renewRequestId());
})();
