// Hash-based routing, for example `#keys?prefix=app/&key=app/web`. Browsers do not send the fragment to the server, so
// page URLs do not leak keys into proxy logs.

/** @typedef {{ screen: string, parameters: URLSearchParams }} Route */

/** @returns {Route} */
export function currentRoute() {
  const [screen, ...query] = location.hash.slice(1).split("?");
  return { screen, parameters: new URLSearchParams(query.join("?")) };
}

/** @param {Record<string, string | null | undefined>} [parameters] */
export function linkTo(screen, parameters = {}) {
  const given = Object.entries(parameters).filter(([, value]) => value !== null && value !== undefined && value !== "");
  const query = given.map(([name, value]) => `${name}=${encodeURIComponent(value).replaceAll("%2F", "/")}`);
  return `#${screen}${query.length > 0 ? `?${query.join("&")}` : ""}`;
}

let unsavedKey = () => null;

/** Registers a check for unsaved changes before navigation. `callback` returns the unsaved key, or null. */
export function guardChanges(callback, signal) {
  unsavedKey = callback;
  signal.addEventListener("abort", () => {
    if (unsavedKey === callback) unsavedKey = () => null;
  });
}

/** Returns whether navigation may proceed. Asks the user to confirm if there are unsaved changes. */
export function mayLeave() {
  const key = unsavedKey();
  return key === null || confirm(`Discard your changes to ${key}?`);
}

addEventListener("beforeunload", (event) => {
  if (unsavedKey() !== null) event.preventDefault();
});
