// The dashboard's snapshot of the cluster. It is refreshed every few seconds and after each event.

import { backupOf } from "./health.js";
import { isInline } from "./inline.js";
import { call, grants, now } from "./session.js";

const REFRESH_INTERVAL_MS = 3_000;
const EARLY_REFRESH_MS = 300;
/** The pause between refreshes is at least this multiple of the agent's response time, so a slow agent is polled less often. */
const PAUSE_FACTOR = 20;
/** The most peers that are polled individually. For any further peers, the dashboard shows what this agent knows. */
const POLLED_PEERS_MAX = 16;
const CONCURRENT_POLLS = 3;
const PEER_TIMEOUT_MS = 4_000;
/** A hidden tab does not refresh. From this age on, its snapshot counts as stale until the next refresh. */
const HIDDEN_STALE_MS = 30_000;
const EVENTS_MAX = 1_000;
const SAMPLES_MAX = 120;
/** The check that reports an uplink in these states. For all others, it is `uplink.state`. */
const UPLINK_CHECKS = { no_route: "uplink.route", exhausted: "uplink.allowance" };

export class Cluster {
    /** The latest responses from this agent. Each is null or empty until the first response arrives. */
    status = null;
    peers = [];
    services = [];
    license = null;
    /** Whether `services` has been loaded. It never is without the scope `services.read`. */
    hasServices = false;
    /** When the snapshot was last refreshed. */
    refreshedAt = null;
    /** The problems and the uplinks that each host has reported, by peer ID. */
    hosts = new Map();
    /** The peer list that each polled peer reported, by the ID of the reporting peer. */
    views = new Map();
    /** When each peer stopped responding, by peer ID. It holds only peers that this agent still lists as healthy. */
    unresponsive = new Map();
    /** Recent events, newest first. */
    events = [];
    /** The total throughput of all services over time, as `{at, toTarget, toSource}` with rates in bit/s. */
    samples = [];
    /** The throughput samples of each service that has carried traffic, by service ID. */
    samplesOf = new Map();
    /** The recent figures of the path to each peer, by peer ID. @type {Map<string, object[]>} */
    pathSamples = new Map();
    /** The recent rates on the wire with all peers together. @type {object[]} */
    wireSamples = [];
    /** The error of the last refresh, or null if it succeeded. */
    failure = null;
    /** How many milliseconds this agent took to respond during the last refresh. */
    #latency = 0;
    #hasSlept = false;
    #isWoken = false;
    #isStopped = false;
    #resume = null;

    constructor(changed) {
        this.changed = changed;
    }

    get own() {
        return this.peers.find((peer) => peer.is_local);
    }

    /** Whether the snapshot may no longer hold, because it could not be refreshed. */
    get isStale() {
        return this.failure !== null || (this.#hasSlept && Date.now() - this.refreshedAt > HIDDEN_STALE_MS);
    }

    peerName(id) {
        return this.peers.find((peer) => peer.id === id)?.name ?? id;
    }

    /** Returns whether a peer is unhealthy, unreachable or not responding to the dashboard's requests. */
    isDown(id) {
        return (
            this.unresponsive.has(id) ||
            this.peers.some((peer) => peer.id === id && ["unhealthy", "unreachable"].includes(peer.status))
        );
    }

    /** Returns whether polling a peer would use up its allowance. */
    isMetered(id) {
        const host = this.hosts.get(id);
        return Boolean(host?.on_reserve || host?.uplinks.some(({ metered, state }) => metered && state === "active"));
    }

    async run() {
        while (!this.#isStopped) {
            this.#isWoken = false;
            if (document.hidden) this.#hasSlept = true;
            else await this.#refresh();
            const pause = this.#isWoken
                ? Math.max(EARLY_REFRESH_MS, this.#latency)
                : Math.max(REFRESH_INTERVAL_MS, PAUSE_FACTOR * this.#latency);
            await new Promise((resolve) => {
                this.#resume = resolve;
                setTimeout(resolve, pause);
            });
        }
    }

    stop() {
        this.#isStopped = true;
        this.#resume?.();
    }

    /** Requests an early refresh, because something has changed. */
    wake() {
        this.#isWoken = true;
        this.#resume?.();
    }

    addEvent(event) {
        this.wake();
        if (event.type === "events.lost") this.events = [];
        else this.events = [event, ...this.events.slice(0, EVENTS_MAX - 1)];
    }

    async #refresh() {
        const began = Date.now();
        try {
            // The license is fetched first, because the agent serves it in every license state and for every scope.
            this.license = await call("v1/license");
            const [status, { peers }, { hosts }, { services }] = await Promise.all([
                call("v1/cluster/status"),
                call("v1/peers"),
                call("v1/cluster/hosts"),
                grants("services.read") ? call("v1/services") : { services: [] },
            ]);
            this.#latency = Date.now() - began;
            this.refreshedAt = Date.now();
            this.#hasSlept = false;
            Object.assign(this, { status, peers, hosts: new Map(hosts.map((host) => [host.id, host])), failure: null });
            this.#samplePaths();
            this.#markMoves();
            this.changed();
            await this.#pollPeers(services);
        } catch (e) {
            this.failure = e;
        }
        this.changed();
    }

    /** Polls the healthy peers to check that they respond, and to get what only they know: their paths and their services' state. */
    async #pollPeers(services) {
        const others = this.peers.filter((peer) => !peer.is_local).slice(0, POLLED_PEERS_MAX);
        const polled = others.filter((peer) => peer.status === "healthy" && !this.isMetered(peer.id));
        for (const id of [...this.unresponsive.keys(), ...this.views.keys()]) {
            if (!polled.some((peer) => peer.id === id)) {
                this.unresponsive.delete(id);
                this.views.delete(id);
            }
        }
        const known = new Map();
        const waiting = [...polled];
        const worker = async () => {
            for (let peer = waiting.shift(); peer; peer = waiting.shift()) {
                const owned = services.filter((service) => service.source_peer_id === peer.id);
                for (const service of await this.#pollPeer(peer.id, owned)) known.set(service.id, service);
            }
        };
        await Promise.all(Array.from({ length: CONCURRENT_POLLS }, worker));
        this.services = services.map((service) => merged(service, known.get(service.id), this));
        this.hasServices = grants("services.read");
        this.#sample();
    }

    /** Returns a peer's own view of the services that it has `owned`. */
    async #pollPeer(id, owned) {
        const options = { peer: id, timeoutMs: PEER_TIMEOUT_MS };
        const began = now();
        try {
            this.views.set(id, (await call("v1/peers", options)).peers);
            this.unresponsive.delete(id);
            if (owned.length === 0) return [];
            return (await call(`v1/services?source_peer_id=${id}`, options)).services;
        } catch (e) {
            this.views.delete(id);
            // An error response shows that the peer is alive, except PEER_UNREACHABLE, which comes from this agent.
            if (e.status === 0 || e.code === "PEER_UNREACHABLE") {
                if (!this.unresponsive.has(id)) this.unresponsive.set(id, began);
                this.changed();
            }
            return [];
        }
    }

    #samplePaths() {
        const sum = { at: now(), bps_sent: 0, bps_received: 0 };
        const before = this.pathSamples;
        this.pathSamples = new Map();
        for (const { id, is_local, rtt_ms, loss_percent, bps_sent, bps_received } of this.peers) {
            if (is_local) continue;
            // The agent may still list the last RTT and loss of a peer that has stopped responding.
            const sample = { at: sum.at, bps_sent, bps_received, ...(!this.isDown(id) && { rtt_ms, loss_percent }) };
            this.pathSamples.set(id, appended(before.get(id) ?? [], sample));
            sum.bps_sent += bps_sent ?? 0;
            sum.bps_received += bps_received ?? 0;
        }
        this.wireSamples = appended(this.wireSamples, sum);
    }

    /** Only a host's own log has `uplink.switched`. For other hosts, this names the backup in the event about the cause. */
    #markMoves() {
        for (const host of this.hosts.values()) {
            const backup = !host.is_local && backupOf(host);
            if (!backup) continue;
            const failed = host.uplinks.filter(({ role }) => role !== "backup");
            const isAbout = ({ check, reason }, { name, state }) =>
                check === (UPLINK_CHECKS[state] ?? "uplink.state") && reason.split(" ").includes(name);
            const event = this.events.find((e) => e.peer_id === host.id && failed.some((uplink) => isAbout(e, uplink)));
            if (event?.type === "problem.began") event.backup ??= backup.name;
        }
    }

    #sample() {
        const at = now();
        const sum = { at, toTarget: null, toSource: null };
        const ids = new Set(this.services.map((service) => service.id));
        for (const id of this.samplesOf.keys()) if (!ids.has(id)) this.samplesOf.delete(id);
        for (const { id, traffic } of this.services) {
            if (!traffic) continue;
            const { bps_to_target: toTarget, bps_to_source: toSource } = traffic;
            sum.toTarget += toTarget;
            sum.toSource += toSource;
            const own = this.samplesOf.get(id) ?? [];
            if (own.length || toTarget + toSource > 0)
                this.samplesOf.set(id, appended(own, { at, toTarget, toSource }));
        }
        if (sum.toTarget !== null) this.samples = appended(this.samples, sum);
    }
}

const appended = (samples, newest) => [...samples.slice(1 - SAMPLES_MAX), newest];

/**
 * Returns the state of the traffic between a service's inline servers, and which `host` says so. This agent's word counts if it is
 * one of the two. The state is unknown if neither has told it.
 */
function inlineTraffic(service, atSource, cluster) {
    if (service.inline) return { ...service.inline, host: cluster.own?.name };
    if (atSource?.inline) return { ...atSource.inline, host: service.source_peer_name };
    return isInline(service) ? { state: "unknown" } : null;
}

/** Merges this agent's view of a service with the view of the service's source peer, which takes precedence. */
function merged(service, atSource, cluster) {
    const own = service.conditions.map((condition) => ({ ...condition, peer: cluster.own?.name }));
    const source = (atSource?.conditions ?? []).map((condition) => ({ ...condition, peer: service.source_peer_name }));
    return {
        ...service,
        state: atSource?.state ?? service.state,
        paused: atSource?.paused ?? service.paused,
        current_target_peer_id: atSource?.current_target_peer_id ?? service.current_target_peer_id,
        traffic: atSource?.traffic ?? service.traffic ?? null,
        inline: inlineTraffic(service, atSource, cluster),
        conditions: [...source, ...own],
        isSourceDown: cluster.isDown(service.source_peer_id),
        areTargetsDown: [service.target_peer_id, ...(service.fallback_peer_ids ?? [])].every((id) => cluster.isDown(id)),
    };
}
