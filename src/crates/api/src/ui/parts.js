// Components that several pages use.

import { h } from "./dom.js";
import { aboutHost, capitalized, clock, quoted } from "./format.js";
import { INLINE_LEVELS } from "./inline.js";

/** The longest name or word, in characters, that is kept on one line. A longer one might not fit on a phone. */
const UNBROKEN_MAX = 32;

const LEVELS = {
    ok: ["healthy", "active", "applied", "pass", "open", "valid", "wins", "ok", "captured"],
    warn: ["warn", "warning", "pending", "handshaking", "discovered", "grace_period", "excluded", "paused"],
    bad: ["unhealthy", "unreachable", "inactive", "failed", "fail", "refused", "read_only", "suspended"],
};

/** Shows a state as a word and an icon. Each level has its own icon shape, so colour is never the only indicator. */
export function state(word, level = Object.keys(LEVELS).find((level) => LEVELS[level].includes(word)) ?? "none") {
    return h("span", { class: `state ${level}` }, mark(level), word.replaceAll("_", " "));
}

export function mark(level) {
    const shapes = {
        ok: h("circle", { cx: 6, cy: 6, r: 4 }),
        warn: h("path", { d: "M6 1 11 10.5H1Z" }),
        bad: h("path", { d: "M2 2h8v8H2z" }),
        none: h("circle", { cx: 6, cy: 6, r: 3.25, class: "hollow" }),
    };
    return h("svg", { class: `mark ${level}`, viewBox: "0 0 12 12", "aria-hidden": "true" }, shapes[level]);
}

/** Builds an `arctic` command line, and skips empty arguments. */
export const command = (...words) => ["arctic", ...words.filter(Boolean).map(quoted)].join(" ");

/** Keeps a name on one line, even if it contains hyphens. A very long name may wrap anywhere. */
export const unbroken = (text) => h("span", { class: text.length > UNBROKEN_MAX ? "breakable" : "unbroken" }, text);

/** Shows a command line, which wraps only between its arguments. */
export const code = (text) =>
    h(
        "code",
        { class: "command" },
        text.split(" ").map((word, i) => [i > 0 && " ", unbroken(word)]),
    );

/**
 * Shows how to fix a finding, and on which host if `host` has reported it. A fix that starts with a capital letter is a
 * sentence, and any other fix is a command.
 */
export function fixAdvice(fix, host = null) {
    if (!/^[A-Z]/.test(fix)) return [host && !fix.includes(" --peer ") && quiet(`Run on ${host}:`), code(fix)];
    const text = host ? aboutHost(fix, host) : fix;
    // A sentence that names a place, such as "Run `arctic up` on tokyo", needs no second one.
    return quiet(host && text === fix && !/\b[Oo]n [^ `]+[.,]/.test(fix) && `On ${host}: `, withCode(text));
}

/** Shows a text in which backticks mark commands. */
export const withCode = (text) => text.split("`").map((part, at) => (at % 2 ? h("code", null, part) : part));

/** Shows why `host` does not take an offer. The agent may end the reason with "Fix:" and a command for that host. */
export function offerReason(reason, host) {
    const [cause, fix] = reason.split(" Fix: ");
    return [withCode(aboutHost(capitalized(cause), host)), fix && [` Run on ${host}: `, h("code", null, fix)]];
}

export const inlineState = (traffic) => state(traffic.state, INLINE_LEVELS[traffic.state] ?? "none");

/** Shows since when `host` carries some inline traffic, or else why it does not, and what would change that. */
export function inlineDetails({ since, reason, fix }, host) {
    if (!reason) return `Carried since ${clock(since)}.`;
    return [`On the wire in clear since ${clock(since)}, because ${aboutHost(reason, host)}. `, fix && fixAdvice(fix, host)];
}

/** Returns the name of the peer whose data a page with a `peerHead` shows. */
export const shownHost = ({ cluster, query }) => cluster.peerName(query.get("peer") ?? cluster.own?.id);

/** Returns a page header with the title, the page's controls, and the command `line` that prints the same data. */
export function head(title, line, ...controls) {
    return h(
        "header",
        { class: "head" },
        h("h1", { tabindex: "-1" }, title),
        ...controls,
        line && h("p", { class: "cli" }, h("span", { class: "label" }, "CLI "), code(line)),
    );
}

/** Returns the header of a page that shows the data of one peer, with a menu that selects the peer. */
export function peerHead({ cluster, query, go }, title, words, ...controls) {
    const peer = query.get("peer");
    const line = words && command(...words, peer && "--peer", peer && cluster.peerName(peer));
    const reachable = cluster.peers.filter((one) => one.is_local || one.status === "healthy" || one.id === peer);
    const options = reachable.map((peer) => [peer.is_local ? "" : peer.id, peer.name]);
    const menu = reachable.length > 1 && choice("Peer ", peer, (id) => go({ peer: id }), options);
    return head(title, line, menu, ...controls);
}

/** Returns a labelled drop-down menu. Each of the `options` is `[value, text]`. */
export function choice(label, chosen, choose, options) {
    return h(
        "label",
        { class: "choice" },
        label,
        h(
            "select",
            { value: chosen ?? "", onchange: (event) => choose(event.target.value) },
            options.map(([value, text]) => h("option", { value }, text)),
        ),
    );
}

/** Returns a search box that keeps its text in the page's `find` parameter. */
export function search({ query, go }, hint) {
    const oninput = (event) => go({ find: event.target.value });
    return h(
        "label",
        { key: "search", class: "choice" },
        "Search ",
        h("input", { type: "search", value: query.get("find") ?? "", placeholder: hint, spellcheck: "false", oninput }),
    );
}

/**
 * Shows `text` above a bar that is filled to `share`, from 0 to 1.
 * @param {string} text
 * @param {number} share
 */
export function gauge(text, share, isWarning = false) {
    const width = share > 0 ? Math.min(100, Math.max(1, share * 100)) : 0;
    return h(
        "span",
        { class: "gauge" },
        text,
        h(
            "svg",
            { viewBox: "0 0 100 4", preserveAspectRatio: "none", "aria-hidden": "true" },
            h("rect", { class: "track", width: 100, height: 4 }),
            h("rect", { class: isWarning ? "full" : "part", width, height: 4 }),
        ),
    );
}

export const field = (label, props) => h("label", null, label, h("input", props));

/** Returns one entry of a list of facts. */
export const fact = (name, ...value) => h("div", { key: name }, h("dt", null, name), h("dd", null, value));

export const section = (title, ...content) => h("section", null, h("h2", null, title), content);

export const quiet = (...words) => h("p", { class: "quiet" }, words);

/** Shows the main result of a page as one large sentence. */
export const verdict = (level, text, role = "status") =>
    h("p", { class: `health ${level}`, role }, mark(level), h("span", null, text));

/**
 * Returns a table. Each column is `{name, class?, cell(row)}`, and the first column holds the row headers. `key(row)`
 * identifies a row across redraws, and `kind` is the table's CSS class. A table that is too wide scrolls sideways.
 * @param {(row: any) => unknown} key
 */
export function table(caption, columns, rows, key = ({ id }) => id, kind = null) {
    const cell = (column, row, first) =>
        h(
            first ? "th" : "td",
            { class: column.class, scope: first ? "row" : null, "data-name": column.name },
            h("div", null, column.cell(row)),
        );
    const element = h(
        "table",
        { class: kind },
        h("caption", { class: "visually-hidden" }, caption),
        h(
            "thead",
            null,
            h(
                "tr",
                null,
                columns.map((column) => h("th", { scope: "col", class: column.class }, column.name)),
            ),
        ),
        h(
            "tbody",
            null,
            rows.map((row) =>
                h(
                    "tr",
                    { key: key(row) },
                    columns.map((column, i) => cell(column, row, i === 0)),
                ),
            ),
        ),
    );
    return h("div", { class: "table" }, element);
}

export function empty(text, line = null) {
    return h("div", { class: "empty" }, h("p", null, text), line && code(line));
}

/** Shows an IP address with an optional port. A long IPv6 address may wrap, but only before a colon. */
export const address = (text) =>
    text.length > 24 ? text.split(/(?=:[^:])/).map((group) => [h("wbr"), group]) : unbroken(text);

export const waiting = (text = "Loading…") => h("p", { class: "waiting", role: "status" }, text);

/** Returns the error if a page's data failed to load, with the age of any data that the page still shows. */
export const loadError = ({ value, error, at }) =>
    error && [errorMessage(error), value && quiet(`The data below is from ${clock(at)}, and may no longer hold.`)];

/** Returns the error if a page's data failed to load, a progress message while it is loading, and otherwise nothing. */
export const placeholder = (loaded, text) => loadError(loaded) || (!loaded.value && waiting(text));

/** Shows an error from the API. */
export function errorMessage(e) {
    return h(
        "div",
        { class: "error", role: "alert" },
        h("p", null, mark("bad"), capitalized(e.message)),
        e.hint && quiet(e.hint.startsWith("arctic ") ? code(e.hint) : capitalized(e.hint)),
        e.code && quiet(h("code", null, e.code)),
    );
}
