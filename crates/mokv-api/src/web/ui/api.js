// Client for the node's HTTP API. URLs are relative, so the console also works under a path such as /mokv/ui/.

const API = new URL("../v1/", document.baseURI);

const TIMEOUT_MS = 15_000;

/** An API error (RFC 9457) or a network error. `status` is 0 if no response was received. */
export class Problem extends Error {
  constructor(status, reason, detail) {
    super(detail);
    this.status = status;
    this.reason = reason;
  }
}

export const noAnswer = () => new Problem(0, "NO_ANSWER", "This node is not responding");

let loginRequired = () => {};

/** Registers a callback that runs when a request fails because the user is not logged in. */
export function onLoginRequired(callback) {
  loginRequired = callback;
}

/** @param {Record<string, string | number | null | undefined>} [parameters] */
export function apiUrl(path, parameters = {}) {
  const url = new URL(path, API);
  for (const [name, value] of Object.entries(parameters)) {
    if (value !== null && value !== undefined && value !== "") url.searchParams.set(name, String(value));
  }
  return url;
}

/**
 * Sends a request to the API. Throws a `Problem` if the request fails.
 * @param {string} method
 * @param {URL} url from `apiUrl`
 * @param {{ headers?: Record<string, string>, body?: BodyInit, signal?: AbortSignal }} [options]
 * @returns {Promise<Response>} the successful response
 */
export async function send(method, url, { headers, body, signal } = {}) {
  const timeout = AbortSignal.timeout(TIMEOUT_MS);
  let response;
  try {
    const either = signal ? AbortSignal.any([signal, timeout]) : timeout;
    response = await fetch(url, { method, headers, body, signal: either, cache: "no-store" });
  } catch (error) {
    if (signal?.aborted) throw error;
    throw noAnswer();
  }
  if (response.ok) return response;
  const problem = await response.json().catch(() => ({}));
  if (response.status === 401 && !url.pathname.endsWith("/login")) loginRequired();
  const detail = problem.detail ?? `Answer ${response.status} ${response.statusText}`.trim();
  throw new Problem(response.status, problem.reason, detail);
}

/**
 * Sends a GET request to the API.
 * @returns {Promise<any>} the parsed JSON response
 */
export async function getJson(path, parameters, signal) {
  const response = await send("GET", apiUrl(path, parameters), { signal });
  return response.json();
}

export async function postJson(path, body) {
  const headers = { "content-type": "application/json" };
  const response = await send("POST", apiUrl(path), { headers, body: JSON.stringify(body) });
  return response.json();
}
