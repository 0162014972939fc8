// What several pages show.

import { h } from "./dom.js";
import { quoted } from "./format.js";

const LEVELS = {
    ok: ["healthy", "active", "applied", "pass", "open", "valid", "wins", "ok", "captured"],
    warn: ["warn", "warning", "pending", "handshaking", "discovered", "grace_period", "excluded"],
    bad: ["unhealthy", "unreachable", "inactive", "failed", "fail", "refused", "silent", "read_only", "suspended"],
};

/** A state as a word with a mark of its own shape, so that colour is never the only sign. */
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

/** A command line of the words that there are. */
export const command = (...words) => ["arctic", ...words.filter(Boolean).map(quoted)].join(" ");

export const code = (text) => h("code", { class: "command" }, text);

/** The fix of a finding: a sentence, which starts with a capital letter, or else a command. */
export const remedy = (fix) => (/^[A-Z]/.test(fix) ? h("p", { class: "quiet" }, fix) : code(fix));

/** Title, what is beside it, and the command that prints the same. */
export function head(title, line, ...beside) {
    return h(
        "header",
        { class: "head" },
        h("h1", { tabindex: "-1" }, title),
        ...beside,
        line && h("p", { class: "same" }, h("span", null, "In a terminal "), code(line)),
    );
}

/** The head of a page that each member can answer: which one does is chosen there. */
export function headAt({ cluster, query, go }, title, words, ...beside) {
    const peer = query.get("peer");
    const line = words && command(...words, peer && "--peer", peer && cluster.peerName(peer));
    const able = cluster.peers.filter((peer) => peer.is_local || peer.status === "healthy");
    const options = able.map((peer) => [peer.is_local ? "" : peer.id, peer.name]);
    return head(title, line, able.length > 1 && choice("At ", peer, (id) => go({ peer: id }), options), ...beside);
}

/** One of `options`, each `[value, text]`. */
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

export const field = (label, props) => h("label", null, label, h("input", props));

export const section = (title, ...content) => h("section", null, h("h2", null, title), content);

export const quiet = (...words) => h("p", { class: "quiet" }, words);

/** The one sentence of a page. */
export const verdict = (level, text, role = "status") =>
    h("p", { class: `health ${level}`, role }, mark(level), h("span", null, text));

/** `columns`: `{name, class?, cell(row)}`; `key(row)`. The first cell names its row. `kind`: a class, for its style. */
export function table(caption, columns, rows, key = ({ id }) => id, kind = null) {
    const cell = (column, row, first) =>
        h(
            first ? "th" : "td",
            { class: column.class, scope: first ? "row" : null, "data-name": column.name },
            h("div", null, column.cell(row)),
        );
    return h(
        "table",
        { class: kind },
        h("caption", { class: "unseen" }, caption),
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
}

export function empty(text, line = null) {
    return h("div", { class: "empty" }, h("p", null, text), line && code(line));
}

/** An address with its port; of IPv6 too long for a column that does not wrap. */
export const address = (text) => h("span", { class: text.startsWith("[") ? null : "whole" }, text);

export const waiting = (text = "Asking the agent …") => h("p", { class: "waiting", role: "status" }, text);

/** What stands in the place of what a page loads, or why it is old. */
export const instead = ({ value, error }, offered, text) => (error ? refusal(error, offered) : !value && waiting(text));

/** A refusal, in the words of the agent. */
export function refusal(e, offered = null) {
    if (e.status === 404 && offered) {
        return empty(`This agent does not offer ${offered}. A later version does.`);
    }
    return h(
        "div",
        { class: "refusal", role: "alert" },
        h("p", null, mark("bad"), sentenceOf(e.message)),
        e.hint && quiet(sentenceOf(e.hint)),
        e.code && quiet(h("code", null, e.code)),
    );
}

const sentenceOf = (text) => text.charAt(0).toUpperCase() + text.slice(1);
