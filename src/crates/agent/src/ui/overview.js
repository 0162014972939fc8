// The Overview page: the cluster's health, its issues, its throughput and recent events.

import { throughputChart } from "./chart.js";
import { h } from "./dom.js";
import { describeEvent } from "./events.js";
import { clock, count, date, rate } from "./format.js";
import { headline, issues } from "./health.js";
import { fixAdvice, head, mark, quiet, section, state, verdict } from "./parts.js";
import { call } from "./session.js";

const ISSUES_MAX = 12;

function facts(cluster) {
    const { peers, services, samples, license } = cluster;
    const healthy = peers.filter((peer) => peer.is_local || (peer.status === "healthy" && !cluster.isDown(peer.id)));
    const active = services.filter((service) => service.state === "active" && !service.isSourceDown);
    const measured = services.filter((service) => service.traffic);
    const open = measured.reduce((sum, service) => sum + service.traffic.connections, 0);
    const last = samples.at(-1);
    const fact = (name, value, more) =>
        h("div", { key: name }, h("dt", null, name), h("dd", null, value, more && h("small", null, more)));
    return h(
        "dl",
        { class: "facts" },
        fact("Peers", `${healthy.length} of ${peers.length}`, "healthy"),
        fact("Services", `${active.length} of ${services.length}`, "active"),
        last && fact("Throughput", rate(last.toTarget + last.toSource), count(open, "connection")),
        license && fact("License", state(license.state), `expiry date ${date(license.expires_at)}`),
    );
}

function issue({ level, text, fix }) {
    return h("li", { key: text }, mark(level), h("div", null, h("p", null, text), fix && fixAdvice(fix)));
}

export default {
    title: "Overview",
    every: 60_000,
    async load({ cluster }) {
        cluster.checks = (await call("v1/doctor")).checks;
    },
    view({ cluster }) {
        const found = issues(cluster);
        const { level, text } = headline(cluster, found);
        return [
            head("Overview", "arctic status"),
            verdict(level, text),
            facts(cluster),
            found.length > 0 &&
                section(
                    "Needs attention",
                    h("ul", { class: "issues" }, found.slice(0, ISSUES_MAX).map(issue)),
                    found.length > ISSUES_MAX &&
                        quiet(`${count(found.length - ISSUES_MAX, "more issue is", "more issues are")} not shown.`),
                ),
            cluster.samples.length > 0 &&
                section("Throughput of all services", throughputChart("Throughput of all services", cluster.samples)),
            section(
                "Recent events",
                cluster.events.length === 0 && quiet("There are no events yet."),
                h(
                    "ol",
                    { class: "recent-events" },
                    cluster.events
                        .slice(0, 6)
                        .map((event) =>
                            h(
                                "li",
                                { key: event.id },
                                h("time", { datetime: event.at }, clock(event.at)),
                                h("span", null, describeEvent(event, cluster)),
                            ),
                        ),
                ),
                h("p", null, h("a", { href: "#/events" }, "All events")),
            ),
        ];
    },
};
