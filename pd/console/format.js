// Formats numbers and keys.

const COMPACT = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 });
const SHORT = new Intl.NumberFormat("en", { maximumSignificantDigits: 3 });

/** @type {(value: number) => string} */
export const compact = (value) => COMPACT.format(value < 10 ? Math.round(value * 10) / 10 : value);

/** @type {(count: number, noun: string) => string} */
export const counted = (count, noun) => `${count.toLocaleString("en")} ${noun}${count === 1 ? "" : "s"}`;

/** @type {(unixMs: number) => string} */
export const clock = (unixMs) => new Date(unixMs).toLocaleTimeString("en-GB");

/** @type {(micros: number) => string} */
export function duration(micros) {
  if (micros < 1e3) return `${SHORT.format(micros)} µs`;
  return micros < 1e6 ? `${SHORT.format(micros / 1e3)} ms` : `${SHORT.format(micros / 1e6)} s`;
}

/** @type {(bytes: number) => string} */
export function size(bytes) {
  const power = Math.min(5, Math.floor(Math.log2(Math.max(1, bytes)) / 10));
  return `${SHORT.format(bytes / 1024 ** power)} ${["B", "KiB", "MiB", "GiB", "TiB", "PiB"][power]}`;
}

/**
 * A redacted key is `?`, and is shown so.
 * @type {(hex: string) => number[]}
 */
const unhex = (hex) => (hex.replace("?", "3f").match(/../g) ?? []).map((pair) => Number.parseInt(pair, 16));

/**
 * Shows printable ASCII as it is, and other bytes as `\xNN`, which `basalt ctl` accepts.
 * @type {(bytes: number[]) => string}
 */
function printable(bytes) {
  const show = (/** @type {number} */ byte) =>
    byte > 0x20 && byte < 0x7f && byte !== 0x5c ? String.fromCharCode(byte) : `\\x${byte.toString(16).padStart(2, "0")}`;
  return bytes.map(show).join("");
}

/** @type {(hex: string) => string} */
export const userKey = (hex) => printable(unhex(hex));

/**
 * Shows the bound of a region. Unless the cluster has raw API V1 data, a bound is memcomparable: groups of eight bytes
 * and a marker, which is 0xFF less the number of padding bytes.
 * @type {(hex: string) => string}
 */
export function regionBound(hex) {
  const bytes = unhex(hex);
  const decoded = [];
  for (let at = 0; at + 9 <= bytes.length; at += 9) {
    const length = bytes[at + 8] - 0xf7;
    if (length < 0 || bytes.slice(at + length, at + 8).some((byte) => byte !== 0)) break;
    decoded.push(...bytes.slice(at, at + length));
    if (length < 8) return printable(decoded.concat(bytes.slice(at + 9)));
  }
  return printable(bytes);
}
