// Completes field names and values in the editor's YAML, from the JSON Schema of the job file.
(() => {
  const VISIBLE_OPTIONS_MAX = 7;
  const KEY_LINE = /^(\s*(?:- +)*)["']?([^\s:"'#{[]+)["']?:(\s|$)/;
  const editor = document.querySelector(".completing textarea");
  if (!editor) return;

  // The keys of the block mappings that contain a line with this indentation.
  function parentKeys(earlierLines, indent) {
    const keys = [];
    for (const line of earlierLines.toReversed()) {
      const [, margin, key] = line.match(KEY_LINE) ?? [];
      if (key === undefined || margin.length >= indent) continue;
      keys.unshift(key);
      indent = margin.length;
    }
    return keys;
  }

  // The field in which `text` ends, the unfinished word, and whether that word follows a key.
  function contextAtEnd(text) {
    const lines = text.split("\n");
    const [, margin, content] = lines.pop().match(/^(\s*(?:- +)*)(.*)$/s);
    const outerPaths = [];
    let path = parentKeys(lines, margin.length);
    let key = [];
    let word = "";
    for (const token of content.split(/(: |[{}[\],])/)) {
      if (token === ": " && !key.length) {
        key = [word.replace(/["']/g, "")];
      } else if (/^[{[]$/.test(token) && !word) {
        outerPaths.push(path);
        path = [...path, ...key];
        key = [];
      } else if (/^[}\],]$/.test(token) && outerPaths.length) {
        if (token !== ",") path = outerPaths.pop();
        key = [];
      } else {
        word = (word + token).trimStart();
        continue;
      }
      word = "";
    }
    return { path: [...path, ...key], word, isValue: key.length > 0 };
  }

  const fieldsOf = (schema) => schema?.properties ?? schema?.items?.properties;

  function childSchema(schema, key) {
    const fields = fieldsOf(schema) ?? {};
    return Object.hasOwn(fields, key) ? fields[key] : schema?.additionalProperties;
  }

  function valuesOf(schema) {
    if (!schema) return [];
    if (schema.examples) return schema.examples.map(String);
    const nested = [...(schema.anyOf ?? []), schema.items].flatMap(valuesOf);
    return [...(schema.enum ?? []).filter(Boolean), ...nested];
  }

  function suggest(rootSchema, { path, word, isValue }) {
    const schema = path.reduce(childSchema, rootSchema);
    const fields = isValue ? null : fieldsOf(schema);
    const toField = ([name, { description }]) => ({ name, description, text: `${name}: ` });
    const toValue = (name) => ({ name, description: schema.description, text: name });
    const all = fields ? Object.entries(fields).map(toField) : valuesOf(schema).map(toValue);
    // After a complete value, Enter must begin a new line.
    if (all.some(({ text }) => text === word)) return [];
    const matches = all.filter(({ name }) => name.includes(word));
    return matches.sort((left, right) => left.name.indexOf(word) - right.name.indexOf(word));
  }

  function element(tag, properties, ...children) {
    const created = Object.assign(document.createElement(tag), properties);
    created.append(...children);
    return created;
  }

  const list = element("ul", { id: "completions", role: "listbox", ariaLabel: "Completions" });
  const help = "Ctrl+Space lists the fields or values. Enter inserts one, and Esc closes the list.";
  editor.after(list, element("p", { className: "hint" }, help));
  editor.setAttribute("aria-autocomplete", "list");
  editor.setAttribute("aria-controls", list.id);

  let schemaRequest;
  let options = [];
  let activeIndex = 0;
  let wordLength = 0;

  function loadSchema() {
    schemaRequest ??= fetch("api/v1/job-schema")
      .then((response) => (response.ok ? response.json() : Promise.reject()))
      .catch(() => (schemaRequest = null));
    return schemaRequest;
  }

  function renderOption({ name, description = "" }, index) {
    const isActive = index === activeIndex;
    const toNode = (part, position) => (position % 2 ? element("code", {}, part) : part);
    const parts = description.replace("\n\n", "\n").split("`").map(toNode);
    const properties = {
      id: `completion-${index}`,
      role: "option",
      ariaSelected: String(isActive),
      ariaPosInSet: index + 1,
      ariaSetSize: options.length,
      onclick: () => accept(index),
    };
    const detail = isActive ? element("p", {}, ...parts) : "";
    return element("li", properties, element("code", {}, name), detail);
  }

  function show(newOptions, newIndex = 0) {
    options = newOptions;
    activeIndex = newIndex;
    list.hidden = !options.length;
    const first = Math.max(0, activeIndex + 2 - VISIBLE_OPTIONS_MAX);
    list.replaceChildren(...options.map(renderOption).slice(first, first + VISIBLE_OPTIONS_MAX));
    const hiddenCount = options.length - list.children.length;
    list.dataset.more = hiddenCount ? `${hiddenCount} more` : "";
    if (list.hidden) editor.removeAttribute("aria-activedescendant");
    else editor.setAttribute("aria-activedescendant", `completion-${activeIndex}`);
  }

  // The editor has a monospace font, and does not wrap lines.
  function moveBelowWord(textBefore) {
    const lines = textBefore.split("\n");
    const style = getComputedStyle(editor);
    const lineBottom = parseFloat(style.paddingTop) + lines.length * parseFloat(style.lineHeight);
    list.style.top = `${editor.offsetTop + lineBottom - editor.scrollTop + 2}px`;
    list.style.setProperty("--column", lines.at(-1).length - wordLength);
    list.scrollIntoView({ block: "nearest" });
  }

  async function update(isRequested) {
    const schema = await loadSchema();
    if (!schema || document.activeElement !== editor) return;
    const textBefore = editor.value.slice(0, editor.selectionStart);
    const context = contextAtEnd(textBefore);
    const isInsideWord = /[^\s,\]}]/.test(editor.value.charAt(editor.selectionStart));
    const isWanted = isRequested || context.word || context.isValue;
    wordLength = context.word.length;
    show(isWanted && !isInsideWord ? suggest(schema, context) : []);
    moveBelowWord(textBefore);
  }

  function accept(index) {
    const { text } = options[index];
    show([]);
    editor.setSelectionRange(editor.selectionStart - wordLength, editor.selectionStart);
    // Unlike `setRangeText`, this keeps the undo history and sends an input event.
    document.execCommand("insertText", false, text);
  }

  const move = (step) => show(options, (activeIndex + step + options.length) % options.length);
  const KEY_ACTIONS = {
    ArrowDown: () => move(1),
    ArrowUp: () => move(-1),
    Enter: () => accept(activeIndex),
    Tab: () => accept(activeIndex),
    Escape: () => show([]),
  };

  editor.addEventListener("keydown", (event) => {
    const listAction = options.length && !event.shiftKey && KEY_ACTIONS[event.key];
    const action = event.ctrlKey && event.key === " " ? () => update(true) : listAction;
    if (action && !event.isComposing) {
      event.preventDefault();
      action();
    } else if (/^(Arrow|Page|Home|End)/.test(event.key)) {
      show([]);
    }
  });
  editor.addEventListener("input", () => update(false));
  editor.addEventListener("focus", loadSchema);
  for (const name of ["blur", "pointerdown", "wheel"]) {
    editor.addEventListener(name, () => show([]), { passive: true });
  }
  // A click on an option must leave the focus in the editor.
  list.addEventListener("mousedown", (event) => event.preventDefault());
  show([]);
})();
