// Shared UI components: dialogs, notices and copyable shell commands.

import { h } from "./dom.js";

/**
 * Shows a modal dialog and waits for the user to close it.
 * @param {string} title
 * @param {import("./dom.js").Child} content
 * @param {{ label: string, value: string, class?: string }[]} [buttons] extra buttons, shown after `Cancel`
 * @returns {Promise<string>} the value of the clicked button, or an empty string if the dialog was dismissed
 */
export function ask(title, content, buttons = []) {
  const close = h("button", { value: "", autofocus: true }, buttons.length > 0 ? "Cancel" : "Close");
  const others = buttons.map(({ label, value, class: kind }) => h("button", { value, class: kind }, label));
  const dialog = h(
    "dialog",
    { "aria-labelledby": "dialog-title" },
    h("form", { method: "dialog" }, h("h2", { id: "dialog-title" }, title), content, h("div.buttons", close, others)),
  );
  document.body.append(dialog);
  dialog.showModal();
  return new Promise((resolve) => {
    dialog.addEventListener("close", () => {
      dialog.remove();
      resolve(dialog.returnValue);
    });
  });
}

/** Renders a shell command with a Copy button. */
export function command(text) {
  const code = h("code", text);
  const copy = async (event) => {
    const button = event.currentTarget;
    const isCopied = await write(text, code);
    button.textContent = isCopied ? "Copied" : "Selected";
    setTimeout(() => (button.textContent = "Copy"), 2_000);
  };
  return h("div.command", code, h("button", { type: "button", onclick: copy, "aria-label": `Copy ${text}` }, "Copy"));
}

/**
 * Copies `text` to the clipboard. Falls back to selecting the text, because the clipboard API is available only over
 * HTTPS and on localhost.
 */
async function write(text, code) {
  try {
    await navigator.clipboard.writeText(text);
    return true;
  } catch {
    getSelection()?.selectAllChildren(code);
    return false;
  }
}

/** Renders an error or status message that screen readers announce. */
export function notice(text, ...actions) {
  return h("div.notice", { role: "alert" }, h("p", text), actions);
}
