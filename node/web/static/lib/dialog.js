// Confirmation dialogs and toast notifications.

import { login } from "./api.js";
import { h } from "./dom.js";

function open(...content) {
  const dialog = h("dialog", {}, content);
  document.body.append(dialog);
  // Close the dialog when the user navigates away.
  const leave = () => dialog.querySelector("button:disabled") || login.open || dialog.close();
  addEventListener("hashchange", leave);
  dialog.addEventListener("close", () => {
    removeEventListener("hashchange", leave);
    dialog.remove();
  });
  // Ignore Escape while work is in progress, so that its result is not lost.
  dialog.addEventListener("cancel", (event) => {
    if (dialog.querySelector("button:disabled")) event.preventDefault();
  });
  dialog.showModal();
  return dialog;
}

// Ask for confirmation, run `work()`, and show any error in the dialog. Resolves to true on
// success. `fields` go between the text and the buttons. If `last` is set, the dialog stays open
// afterwards with that label on its button.
export function confirm({ title, text, action, danger = false, fields = [], work, last = "" }) {
  return new Promise((resolve) => {
    const problem = h("p", { class: "problem", role: "alert" });
    const go = h("button", { class: danger ? "danger" : "primary", type: "submit" }, action);
    const back = h("button", { type: "button", onclick: () => dialog.close() }, "Cancel");
    let done = false;
    const form = h(
      "form",
      {
        onsubmit: async (event) => {
          event.preventDefault();
          if (done) {
            dialog.close();
            return;
          }
          go.disabled = back.disabled = true;
          problem.textContent = "";
          try {
            await work();
            done = true;
            if (last) {
              go.textContent = last;
              back.remove();
            } else dialog.close();
          } catch (error) {
            problem.textContent = error.message;
          }
          go.disabled = back.disabled = false;
        },
      },
      h("h2", {}, title),
      text && h("p", {}, text),
      fields,
      problem,
      h("footer", {}, back, go),
    );
    const dialog = open(form);
    dialog.addEventListener("close", () => resolve(done));
  });
}

export function field(label, input) {
  return h("label", { class: "field" }, h("span", {}, label), input);
}

// Show the login dialog, only once however many requests need it.
export function askLogin(entered) {
  if (login.open) return;
  login.open = true;
  const name = h("input", { autocomplete: "username", required: true, autofocus: true });
  const password = h("input", { type: "password", autocomplete: "current-password" });
  confirm({
    title: "Log in",
    text: "This cluster requires authentication. The console will have your permissions.",
    action: "Log in",
    fields: [field("User", name), field("Password", password)],
    work: () => login.logIn(name.value, password.value),
  }).then((done) => {
    login.open = false;
    if (done) entered();
  });
}

export function tell(text, kind = "") {
  const note = h("p", { class: `note ${kind}` }, text);
  document.getElementById("notes").append(note);
  setTimeout(() => note.remove(), 6000);
}

// Ask for confirmation, then run the steps in order. Each step is {text, work}, and the result of
// `work()` is shown after its text.
export function run({ title, text, action, steps }) {
  const items = steps.map((step) => h("li", {}, step.text));
  return confirm({
    title,
    text,
    action,
    fields: [h("ol", { class: "plan" }, items)],
    work: async () => {
      for (const [at, { work }] of steps.entries()) {
        if (items[at].className === "done") continue;
        items[at].className = "running";
        try {
          const result = await work();
          if (result) items[at].append(h("small", {}, ` ${result}`));
        } catch (error) {
          items[at].className = "failed";
          throw error;
        }
        items[at].className = "done";
      }
    },
    last: "Close",
  });
}
