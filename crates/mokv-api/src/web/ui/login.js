// The login form. On success, the server sets an HttpOnly session cookie.

import { postJson } from "./api.js";
import { notice } from "./dialog.js";
import { h } from "./dom.js";

const NEEDS_MAJORITY =
  "A login needs a majority of the voters. Try another node, or run `mokv doctor --tls-dir DIR` with a certificate.";

/** Shows the login form in `place` and calls `done` after a successful login. */
export function showLogin(place, done) {
  const problem = h("div");
  const submit = async (event) => {
    event.preventDefault();
    const { user, password } = event.target.elements;
    problem.replaceChildren();
    try {
      await postJson("login", { user: user.value, password: password.value });
      done();
    } catch (error) {
      problem.replaceChildren(notice(error.status >= 503 ? `${NEEDS_MAJORITY} (${error.message})` : error.message));
      password.select();
    }
  };
  place.replaceChildren(
    h(
      "form.login",
      { onsubmit: submit },
      h("h1", "Log in"),
      h("label", "User", h("input", { name: "user", autocomplete: "username", required: true, spellcheck: "false" })),
      h(
        "label",
        "Password",
        h("input", { name: "password", type: "password", autocomplete: "current-password", required: true }),
      ),
      problem,
      h("button.primary", "Log in"),
    ),
  );
  place.querySelector("input").focus();
}
