// Recognizes and indents JSON for display. Stored values are never changed.

/** Maximum nesting that is indented. Deeper values would mostly consist of spaces. */
const DEPTH_MAX = 32;

const TOKEN = /"[^"\\]*(?:\\.[^"\\]*)*"|\{\s*\}|\[\s*\]|[{}[\],:]|[^\s{}[\],:"]+/g;

/** Returns why `text` is not valid JSON, or null if it is. */
export function jsonError(text) {
  try {
    JSON.parse(text);
    return null;
  } catch (error) {
    return error.message;
  }
}

/** Returns whether `text` is a JSON object or array. A bare number or string is more likely to be plain text. */
export function isJson(text) {
  return /^\s*[{[]/.test(text) && jsonError(text) === null;
}

/**
 * Returns JSON with one member on each line, and any other text unchanged.
 *
 * Only white space changes. `JSON.stringify` would also round large numbers and drop duplicate names.
 */
export function indented(text) {
  if (!isJson(text)) return text;
  let depth = 0;
  const newLine = () => `\n${"  ".repeat(Math.min(depth, DEPTH_MAX))}`;
  const place = (token) => {
    if (token === "{" || token === "[") depth += 1;
    if (token === "}" || token === "]") depth -= 1;
    if (token === "{" || token === "[" || token === ",") return token + newLine();
    if (token === "}" || token === "]") return newLine() + token;
    if (token === ":") return ": ";
    return token.startsWith('"') ? token : token.replace(/\s/g, "");
  };
  return text.match(TOKEN).map(place).join("");
}
