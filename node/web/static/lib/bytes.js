// Keys and values are bytes: base64 in the API, and percent-encoded in the page's URL.

const strict = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });
const encoder = new TextEncoder();

export const toBytes = (text) => encoder.encode(text);

export function fromBase64(text = "") {
  const raw = atob(text);
  const bytes = new Uint8Array(raw.length);
  for (let at = 0; at < raw.length; at++) bytes[at] = raw.charCodeAt(at);
  return bytes;
}

export function toBase64(bytes) {
  let raw = "";
  for (let at = 0; at < bytes.length; at += 8192) {
    raw += String.fromCharCode(...bytes.subarray(at, at + 8192));
  }
  return btoa(raw);
}

// Decode UTF-8, or return null if it is invalid.
export function textOf(bytes) {
  try {
    return strict.decode(bytes);
  } catch {
    return null;
  }
}

// Invisible and bidirectional control characters are shown as escapes.
const HIDDEN = /[\p{Cc}\p{Cf}\p{Zl}\p{Zp}\p{Co}\p{Cn}]/gu;

export function visible(text, kept = "") {
  return text.replace(HIDDEN, (mark) => {
    if (kept.includes(mark)) return mark;
    const code = mark.codePointAt(0);
    return code < 256 ? `\\x${code.toString(16).padStart(2, "0")}` : `\\u{${code.toString(16)}}`;
  });
}

// Format a key for display. Invalid UTF-8 is shown as \x escapes.
export function keyText(bytes) {
  const text = textOf(bytes);
  if (text !== null) return visible(text);
  return Array.from(
    bytes,
    (byte) =>
      byte >= 32 && byte < 127
        ? String.fromCharCode(byte)
        : `\\x${byte.toString(16).padStart(2, "0")}`,
  ).join("");
}

const PLAIN = /[\w/.:@-]/;

export function toAddress(bytes) {
  return Array.from(bytes, (byte) => {
    const mark = String.fromCharCode(byte);
    return byte < 128 && PLAIN.test(mark) ? mark : `%${byte.toString(16).padStart(2, "0")}`;
  }).join("");
}

export function fromAddress(text) {
  const bytes = [];
  for (let at = 0; at < text.length; at++) {
    const escaped = text[at] === "%" && /^[0-9a-f]{2}$/i.test(text.slice(at + 1, at + 3));
    if (escaped) {
      bytes.push(parseInt(text.slice(at + 1, at + 3), 16));
      at += 2;
    } else {
      bytes.push(...encoder.encode(text[at]));
    }
  }
  return new Uint8Array(bytes);
}

export function join(...parts) {
  const whole = new Uint8Array(parts.reduce((sum, part) => sum + part.length, 0));
  let at = 0;
  for (const part of parts) {
    whole.set(part, at);
    at += part.length;
  }
  return whole;
}

export function equal(one, other) {
  return one.length === other.length && one.every((byte, at) => byte === other[at]);
}

export function startsWith(bytes, prefix) {
  return bytes.length >= prefix.length && prefix.every((byte, at) => byte === bytes[at]);
}

// The range end for all keys with `prefix`. A single zero byte means unbounded.
export function prefixEnd(prefix) {
  let length = prefix.length;
  while (length && prefix[length - 1] === 255) length--;
  if (!length) return new Uint8Array([0]);
  const end = prefix.slice(0, length);
  end[length - 1]++;
  return end;
}
