// The Overview page: the cluster's health, its issues, its traffic and recent events.

import { h } from "./dom.js";
import { describeEvent, isMainEvent, noEvents } from "./events.js";
import { clock, count, date, names, rate } from "./format.js";
import { headline, isActive, issues, lastHeard } from "./health.js";
import { fixAdvice, head, loadError, mark, quiet, section, state, verdict, waiting } from "./parts.js";
import { link, trafficCharts } from "./peers.js";
import { call, grants } from "./session.js";

const ISSUES_MAX = 12;

function facts(cluster) {
    const { peers, services, samples, license } = cluster;
    const healthy = peers.filter((peer) => peer.is_local || (peer.status === "healthy" && !cluster.isDown(peer.id)));
    const active = services.filter(isActive);
    const measured = services.filter((service) => service.traffic);
    const open = measured.reduce((sum, service) => sum + service.traffic.connections, 0);
    // Only named uplinks are counted, so the count must not seem to cover the other hosts.
    const owners = [...cluster.hosts.values()].filter((host) => host.uplinks.length > 0);
    const where = owners.length > 2 ? count(owners.length, "host") : names(owners.map(({ name }) => name));
    const uplinks = owners.flatMap((host) =>
        host.uplinks.map((uplink) => host.reachable && ["active", "standby"].includes(uplink.state)),
    );
    const last = samples.at(-1);
    const paused = services.filter((service) => service.paused).length;
    const fact = (name, value, more) =>
        h("div", { key: name }, h("dt", null, name), h("dd", null, value, more && h("small", null, more)));
    return h(
        "dl",
        { class: "facts" },
        fact("Peers", `${healthy.length} of ${peers.length}`, "healthy"),
        cluster.hasServices &&
            fact("Services", `${active.length} of ${services.length}`, paused ? `active, ${paused} paused` : "active"),
        uplinks.length > 0 &&
            fact(`Uplinks of ${where}`, `${uplinks.filter(Boolean).length} of ${uplinks.length}`, "working"),
        last && fact("Throughput", rate(last.toTarget + last.toSource), count(open, "connection")),
        license && fact("License", state(license.state), `expiry date ${date(license.expires_at)}`),
    );
}

/** Shows the cluster's health in one sentence, as far as the dashboard knows it. */
function health(cluster, found) {
    if (cluster.isStale) return verdict("none", "The current state of the cluster is unknown.");
    const { level, text } = headline(cluster, found);
    // Bad news holds whatever the services turn out to be.
    if (level !== "bad" && grants("services.read") && !cluster.hasServices) return waiting();
    return verdict(level, text);
}

function issue({ level, text, fix, host, place }) {
    const age = lastHeard(host) && h("span", { class: "quiet" }, ` (${lastHeard(host)})`);
    const line = h("p", null, host && [link(host), ": "], text, age);
    // With many hosts down, the advice for each would fill the page. The host's own page has it.
    const advice = fix && host?.reachable !== false && fixAdvice(fix, place);
    return h("li", { key: `${host?.id} ${text}` }, mark(level), h("div", null, line, advice));
}

export default {
    title: "Overview",
    every: 15_000,
    load: async () => (await call("v1/history")).intervals,
    view({ cluster, live, loaded }) {
        const found = issues(cluster);
        const events = cluster.events.filter(isMainEvent);
        const traffic = `Traffic of ${cluster.own?.name} with all peers`;
        return [
            head("Overview", "arctic status"),
            health(cluster, found),
            facts(cluster),
            !grants("services.read") && quiet("Services are left out, because your session lacks the services.read scope."),
            found.length > 0 &&
                section(
                    "Needs attention",
                    h("ul", { class: "issues" }, found.slice(0, ISSUES_MAX).map(issue)),
                    found.length > ISSUES_MAX &&
                        quiet(
                            `${count(found.length - ISSUES_MAX, "more issue is", "more issues are")} not shown. `,
                            h("a", { href: "#/peers" }, "All peers"),
                        ),
                ),
            (loaded.error || loaded.value?.length > 0) &&
                section(
                    traffic,
                    loadError(loaded),
                    loaded.value?.length > 0 && trafficCharts(cluster.wireSamples, loaded.value),
                ),
            section(
                "Recent events",
                events.length === 0 && noEvents(live),
                h(
                    "ol",
                    { class: "recent-events" },
                    events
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
