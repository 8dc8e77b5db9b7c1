// The current user's identity and permissions. They only control what the UI shows, because the server authorizes every
// request itself.

import { getJson } from "./api.js";

const encoder = new TextEncoder();

/** A permission for the key range `[start, end)`. An empty `end` means no upper bound. */
class Permission {
  constructor(permission) {
    const bytesOf = (field) => {
      const base64 = permission[`${field}_base64`];
      return base64 ? Uint8Array.from(atob(base64), (byte) => byte.charCodeAt(0)) : encoder.encode(permission[field]);
    };
    this.text = permission.start;
    this.start = bytesOf("start");
    this.end = bytesOf("end");
    this.read = permission.read;
    this.write = permission.write;
  }

  includes(key) {
    return compare(this.start, key) <= 0 && (this.end.length === 0 || compare(key, this.end) < 0);
  }

  /** The prefix or single key that this permission covers, or null for any other kind of range. */
  get root() {
    if (this.text === undefined) return null;
    if (compare(this.end, [...this.start, 0]) === 0) return { key: this.text };
    return compare(this.end, endOfPrefix(this.start)) === 0 ? { prefix: this.text } : null;
  }
}

function compare(one, other) {
  for (let at = 0; at < Math.min(one.length, other.length); at += 1) {
    if (one[at] !== other[at]) return one[at] - other[at];
  }
  return one.length - other.length;
}

/** Returns the smallest key that sorts after all keys with the given prefix. */
function endOfPrefix(prefix) {
  const last = prefix.findLastIndex((byte) => byte < 0xff);
  return last < 0 ? [] : [...prefix.slice(0, last), prefix[last] + 1];
}

export class Access {
  /** @param {any} me the response from `GET /v1/me` */
  constructor(me) {
    this.user = me.user;
    this.mode = me.permissions_are;
    this.hasAll = this.mode !== "on" || me.is_node || me.roles.includes("root");
    this.permissions = me.permissions.map((permission) => new Permission(permission));
  }

  /** Placeholder with no permissions, used until the user's permissions have been loaded. */
  static UNKNOWN = new Access({ permissions_are: "on", user: "", roles: [], permissions: [] });

  /** @param {AbortSignal} [signal] */
  static async load(signal) {
    return new Access(await getJson("me", {}, signal));
  }

  get readsKeys() {
    return this.hasAll || this.permissions.some((permission) => permission.read);
  }

  get writesKeys() {
    return this.hasAll || this.permissions.some((permission) => permission.write);
  }

  /** The prefixes and keys that the user may read. They form the top level of the key browser. */
  get roots() {
    if (this.hasAll) return [{ prefix: "" }];
    const readable = this.permissions.filter((permission) => permission.read);
    return readable.map((permission) => permission.root).filter((root) => root !== null);
  }

  /** The user's only readable prefix, or null if the permissions do not consist of exactly one prefix. */
  get onlyPrefix() {
    return this.roots.length === 1 ? (this.roots[0].prefix ?? null) : null;
  }

  mayWrite(key) {
    const bytes = encoder.encode(key);
    return this.hasAll || this.permissions.some((permission) => permission.write && permission.includes(bytes));
  }
}
