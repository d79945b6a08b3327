
// The buttons that copy a command. Without access to the clipboard, they select the command.
addEventListener("click", async ({ target }) => {
  if (!target.matches("[data-copy-command]")) return;
  const code = target.previousElementSibling;
  try {
    await navigator.clipboard.writeText(code.textContent);
    // A page update replaces the button's text, but not an animation.
    target.animate([{ background: "var(--good)", color: "var(--card)" }, {}], 900);
  } catch {
    getSelection().selectAllChildren(code);
  }
});

// A hint such as "rerun with 2GiB" fills in the dialog that it opens.
addEventListener("click", ({ target }) => {
  const { opens, memory, timeLimit } = target.dataset;
  for (const [name, value] of [["memory", memory], ["time_limit", timeLimit]]) {
    const input = value && document.getElementById(opens).querySelector(`[name=${name}]`);
    if (input) input.value = value;
  }
});
