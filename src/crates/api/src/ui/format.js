// Formats numbers, times and names for display.

const UNITS = ["", "k", "M", "G", "T", "P"];

function scaled(value, unit, step = 1000) {
    let power = 0;
    while (value >= step && power < UNITS.length - 1) {
        value /= step;
        power += 1;
    }
    const digits = power === 0 || value >= 100 ? 0 : 1;
    return `${value.toFixed(digits)} ${UNITS[power]}${unit}`;
}

export const rate = (bps) => (bps === null || bps === undefined ? "unknown" : scaled(bps, "bit/s"));
export const bytes = (count) => (count === null || count === undefined ? "unknown" : scaled(count, "B"));
export const number = (value) => value.toLocaleString("en");

export function roundTrip(ms) {
    if (ms === null || ms === undefined) return "not measured";
    return `${ms < 10 ? ms.toFixed(1) : Math.round(ms)} ms`;
}

export const loss = (percent) =>
    percent === null || percent === undefined ? "not measured" : `${Number(percent.toFixed(percent < 1 ? 2 : 1))} %`;

export const count = (n, one, many = `${one}s`) => `${number(n)} ${n === 1 ? one : many}`;

export function duration(ms) {
    const s = Math.max(0, Math.round(ms / 1000));
    if (s < 60) return `${s} s`;
    if (s < 3600) return `${Math.floor(s / 60)} min${s % 60 ? ` ${s % 60} s` : ""}`;
    if (s < 86400) return `${Math.floor(s / 3600)} h${s % 3600 < 60 ? "" : ` ${Math.floor((s % 3600) / 60)} min`}`;
    return count(Math.floor(s / 86400), "day");
}

export const ago = (time, now) => (time ? `${duration(now - Date.parse(time))} ago` : "never");

const pad = (n) => String(n).padStart(2, "0");

/** Formats a time in the browser's time zone, and includes the date unless it is today. */
export function clock(time, now = Date.now()) {
    const at = new Date(time);
    const ofDay = `${pad(at.getHours())}:${pad(at.getMinutes())}:${pad(at.getSeconds())}`;
    return at.toDateString() === new Date(now).toDateString() ? ofDay : `${date(time)} ${ofDay}`;
}

export function date(time) {
    const at = new Date(time);
    return `${at.getFullYear()}-${pad(at.getMonth() + 1)}-${pad(at.getDate())}`;
}

export const capitalized = (text) => text.charAt(0).toUpperCase() + text.slice(1);

/** Capitalizes a message from the API, and ends it with a full stop. */
export const asSentence = (text) => capitalized(/[.!?]$/.test(text) ? text : `${text}.`);

/** Names the host in a text that `host` has written about itself, because the reader may be on another host's dashboard. */
export const aboutHost = (text, host) =>
    text.replace(/\b[Tt]his host\b/g, () => host).replace(/\b([Tt])his agent\b/g, (_, t) => `${t}he agent of ${host}`);

/** Shortens a client ID to its last six characters, which are random and tell credentials apart. */
export const credentialLabel = (id) => `…${id.slice(-6)}`;

/** Turns an IPv4-mapped IPv6 address such as `::ffff:10.0.0.1` into the plain IPv4 address. */
export const plainAddress = (text) => text.replace(/^\[?::ffff:(\d+\.\d+\.\d+\.\d+)\]?/i, "$1");

/** Quotes a command-line argument if it contains characters that are special to a shell. */
export const quoted = (word) => (/^[\w@%+=:,./-]+$/.test(word) ? word : `'${word.replaceAll("'", `'\\''`)}'`);

/** Joins names as "a, b and c". A list longer than `most` is shortened to "a, b and 5 more". */
export function names(list, most = 3) {
    const shown = list.length > most ? [...list.slice(0, most - 1), `${list.length - most + 1} more`] : list;
    return shown.length < 2 ? shown.join("") : `${shown.slice(0, -1).join(", ")} and ${shown.at(-1)}`;
}
