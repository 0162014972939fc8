import { chart } from "./chart.js";
import { h } from "./dom.js";
import { happening } from "./events.js";
import { clock, count, date, rate } from "./format.js";
import { sentence, troubles } from "./health.js";
import { head, mark, quiet, remedy, section, state, verdict } from "./parts.js";
import { call } from "./session.js";

const TROUBLES_MAX = 12;

function facts(cluster) {
    const { peers, services, samples, license } = cluster;
    const healthy = peers.filter((peer) => peer.is_local || (peer.status === "healthy" && !cluster.isAway(peer.id)));
    const active = services.filter((service) => service.state === "active" && !service.isUnheard);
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
        license && fact("License", state(license.state), `until ${date(license.expires_at)}`),
    );
}

function trouble({ level, text, fix }) {
    return h("li", { key: text }, mark(level), h("div", null, h("p", null, text), fix && remedy(fix)));
}

export default {
    title: "Overview",
    every: 60_000,
    async load({ cluster }) {
        cluster.checks = (await call("v1/doctor")).checks;
    },
    view({ cluster }) {
        const found = troubles(cluster);
        const { level, text } = sentence(cluster, found);
        return [
            head("Overview", "arctic status"),
            verdict(level, text),
            facts(cluster),
            found.length > 0 &&
                section(
                    "Wants attention",
                    h("ul", { class: "troubles" }, found.slice(0, TROUBLES_MAX).map(trouble)),
                    found.length > TROUBLES_MAX && quiet(`and ${found.length - TROUBLES_MAX} more`),
                ),
            cluster.samples.length > 0 &&
                section("Throughput of all services", chart("Throughput of all services", cluster.samples)),
            section(
                "Last events",
                cluster.events.length === 0 && quiet("Nothing has happened yet."),
                h(
                    "ol",
                    { class: "happenings" },
                    cluster.events
                        .slice(0, 6)
                        .map((event) =>
                            h(
                                "li",
                                { key: event.id },
                                h("time", { datetime: event.at }, clock(event.at)),
                                h("span", null, happening(event, cluster)),
                            ),
                        ),
                ),
                h("p", null, h("a", { href: "#/events" }, "All events")),
            ),
        ];
    },
};
