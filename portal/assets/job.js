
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
