// A reverse proxy for tests that supports a path prefix and fails over between nodes. It can also serve the console's
// files from a directory instead of from the binary.

import { readFileSync } from "node:fs";
import http from "node:http";
import https from "node:https";
import { extname, join } from "node:path";

const TYPES = {
  ".html": "text/html; charset=utf-8",
  ".css": "text/css; charset=utf-8",
  ".js": "text/javascript; charset=utf-8",
};

export class Front {
  /**
   * @param {string[]} nodes Node URLs in order of preference.
   * @param {string} path Path prefix such as `/mokv`, or an empty string.
   */
  static async start(nodes, path = "") {
    const server = http.createServer((request, response) => answer(nodes, path, request, response));
    await new Promise((resolve) => server.listen(0, "127.0.0.1", resolve));
    return new Front(server, path);
  }

  constructor(server, path) {
    this.server = server;
    this.url = `http://127.0.0.1:${server.address().port}${path}`;
  }

  stop() {
    this.server.closeAllConnections();
    return new Promise((resolve) => this.server.close(resolve));
  }
}

async function answer(nodes, path, request, response) {
  if (!request.url.startsWith(`${path}/`)) {
    response.writeHead(404).end("outside of the path\n");
    return;
  }
  const target = request.url.slice(path.length);
  const chunks = [];
  for await (const chunk of request) chunks.push(chunk);
  for (const node of nodes) {
    const upstream = await forward(node, target, request, Buffer.concat(chunks), response).catch(() => null);
    if (!upstream) continue;
    const file = process.env.FILES && target.startsWith("/ui/") ? readConsole(target) : null;
    const headers = file ? { ...upstream.headers, ...file.headers } : upstream.headers;
    response.writeHead(file ? 200 : upstream.statusCode, headers);
    if (file) {
      upstream.resume();
      response.end(file.content);
    } else {
      upstream.on("error", () => response.destroy());
      upstream.pipe(response);
    }
    return;
  }
  response.writeHead(502).end("no node answers\n");
}

/**
 * Reads a console file from disk. Only the content headers are returned, because the node's other response headers
 * are under test.
 */
function readConsole(target) {
  const name = target.slice("/ui/".length) || "index.html";
  const content = readFileSync(join(process.env.FILES, name));
  return { content, headers: { "content-type": TYPES[extname(name)], "content-length": content.length } };
}

function forward(node, target, { method, headers }, body, response) {
  const path = process.env.FILES && target.startsWith("/ui/") ? "/ui/" : target;
  const client = node.startsWith("https") ? https : http;
  return new Promise((resolve, reject) => {
    const request = client.request(`${node}${path}`, { method, headers, rejectUnauthorized: false }, resolve);
    request.on("error", reject);
    response.on("close", () => request.destroy());
    request.end(body);
  });
}
