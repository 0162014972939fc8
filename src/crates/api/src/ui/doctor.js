// The Doctor page: the results of `arctic doctor` on one host.

import { h } from "./dom.js";
import { aboutHost, count } from "./format.js";
import { fixAdvice, mark, peerHead, placeholder, shownHost, verdict } from "./parts.js";
import { call } from "./session.js";

const GROUPS = [
    ["fail", "bad", "Failed"],
    ["warn", "warn", "Warnings"],
    ["advice", "none", "Advice"],
    ["skip", "none", "Skipped"],
    ["pass", "ok", "Passed"],
];

/** Shows a check. Its summary says what holds when it passes, so any other result is headed by its cause. */
function check(level, host, { id, summary, cause, fix }) {
    return h(
        "li",
        { key: `${id} ${cause}` },
        mark(level),
        h(
            "div",
            null,
            h("p", null, h("strong", null, aboutHost(cause ?? summary, host)), " ", h("code", { class: "quiet" }, id)),
            fix && fixAdvice(fix, host),
        ),
    );
}

export default {
    title: "Doctor",
    every: 30_000,
    async load({ query }) {
        const { checks, advice = [] } = await call("v1/doctor", { peer: query.get("peer"), timeoutMs: 30_000 });
        return checks.map((one) =>
            one.status === "warn" && advice.includes(one.id) ? { ...one, status: "advice" } : one,
        );
    },
    view(page) {
        const { value: checks, error } = page.loaded;
        const host = shownHost(page);
        const of = (status) => (checks ?? []).filter((check) => check.status === status);
        const isHealthy = checks && !error && !of("fail").length && !of("warn").length;
        return [
            peerHead(page, "Doctor", ["doctor"]),
            placeholder(page.loaded, "Running checks…"),
            isHealthy &&
                verdict(
                    "ok",
                    `${count(of("pass").length, "check")} passed. There is nothing to fix on ${host}.`,
                    null,
                ),
            GROUPS.filter(([status]) => of(status).length).map(([status, level, title]) => {
                const list = h(
                    "ul",
                    { class: "issues" },
                    of(status).map((one) => check(level, host, one)),
                );
                if (status === "fail" || status === "warn" || status === "advice")
                    return h("section", { key: status }, h("h2", null, title), list);
                return h("details", { key: status }, h("summary", null, `${title} (${of(status).length})`), list);
            }),
        ];
    },
};
