// What the page knows of the cluster: one snapshot, renewed by events and every few seconds.

import { call, grants, now } from "./session.js";

const EVERY_MS = 3_000;
const SOON_MS = 300;
/** An agent that is slow to answer is asked less often. */
const REST_FACTOR = 20;
/** So many peers are asked themselves; of further ones counts what the called agent knows. */
const ASKED_PEERS_MAX = 16;
const ASKED_AT_ONCE = 3;
const PEER_PATIENCE_MS = 4_000;
const EVENTS_MAX = 1_000;
const SAMPLES_MAX = 120;

export class Cluster {
    /** Answers of the called agent, by name; null until there is one. */
    status = null;
    peers = [];
    services = [];
    license = null;
    /** Peer id → what that peer says of the others (`peers` of its status). */
    views = new Map();
    /** Peer id → since when it has not answered the called agent, although the agent calls it healthy. */
    silent = new Map();
    /** Of the doctor, once a page has asked it. */
    checks = [];
    /** Newest first. */
    events = [];
    /** Rates of all services together, and of each that ever moved: `{at, toTarget, toSource}`. */
    samples = [];
    samplesOf = new Map();
    /** Why there is no snapshot. */
    failure = null;
    /** How long the called agent took for the last snapshot. */
    #took = 0;
    #isAsked = false;
    #isEnded = false;
    #goOn = null;

    constructor(changed) {
        this.changed = changed;
    }

    get own() {
        return this.peers.find((peer) => peer.is_local);
    }

    peerName(id) {
        return this.peers.find((peer) => peer.id === id)?.name ?? id;
    }

    /** Whether a member does not answer. */
    isAway(id) {
        return (
            this.silent.has(id) ||
            this.peers.some((peer) => peer.id === id && ["unhealthy", "unreachable"].includes(peer.status))
        );
    }

    async run() {
        while (!this.#isEnded) {
            this.#isAsked = false;
            if (!document.hidden) await this.#look();
            const pause = this.#isAsked ? Math.max(SOON_MS, this.#took) : Math.max(EVERY_MS, REST_FACTOR * this.#took);
            await new Promise((resolve) => {
                this.#goOn = resolve;
                setTimeout(resolve, pause);
            });
        }
    }

    stop() {
        this.#isEnded = true;
        this.#goOn?.();
    }

    /** Something has changed: look soon. */
    wake() {
        this.#isAsked = true;
        this.#goOn?.();
    }

    take(event) {
        this.wake();
        if (event.type === "events.lost") this.events = [];
        else this.events = [event, ...this.events.slice(0, EVENTS_MAX - 1)];
    }

    async #look() {
        const began = Date.now();
        try {
            // Served whatever state the license is in, and to every client.
            this.license = await call("v1/license");
            const [status, { peers }, { services }] = await Promise.all([
                call("v1/cluster/status"),
                call("v1/peers"),
                grants("services.read") ? call("v1/services") : { services: [] },
            ]);
            this.#took = Date.now() - began;
            Object.assign(this, { status, peers, failure: null });
            this.changed();
            await this.#askPeers(services);
        } catch (e) {
            this.failure = e;
        }
        this.changed();
    }

    /** Measures the way to each peer that is called healthy, and has what only that peer knows. */
    async #askPeers(services) {
        const others = this.peers.filter((peer) => !peer.is_local).slice(0, ASKED_PEERS_MAX);
        const asked = others.filter((peer) => peer.status === "healthy");
        for (const id of [...this.silent.keys(), ...this.views.keys()]) {
            if (!asked.some((peer) => peer.id === id)) {
                this.silent.delete(id);
                this.views.delete(id);
            }
        }
        const known = new Map();
        const waiting = [...asked];
        const worker = async () => {
            for (let peer = waiting.shift(); peer; peer = waiting.shift()) {
                const isSource = services.some((service) => service.source_peer_id === peer.id);
                for (const service of await this.#askPeer(peer.id, isSource)) known.set(service.id, service);
            }
        };
        await Promise.all(Array.from({ length: ASKED_AT_ONCE }, worker));
        this.services = services.map((service) => joined(service, known.get(service.id), this));
        this.#sample();
    }

    async #askPeer(id, isSource) {
        const options = { peer: id, patience: PEER_PATIENCE_MS };
        const began = now();
        try {
            this.views.set(id, (await call("v1/cluster/status", options)).peers);
            this.silent.delete(id);
            return isSource ? (await call(`v1/services?source_peer_id=${id}`, options)).services : [];
        } catch (e) {
            // A refusal is an answer too, but for that of the called agent, which did not get through.
            if (e.status === 0 || e.code === "PEER_UNREACHABLE") {
                if (!this.silent.has(id)) this.silent.set(id, began);
                this.views.delete(id);
                this.changed();
            }
            return [];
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
            if (own.length || toTarget + toSource > 0) this.samplesOf.set(id, kept(own, { at, toTarget, toSource }));
        }
        if (sum.toTarget !== null) this.samples = kept(this.samples, sum);
    }
}

const kept = (samples, newest) => [...samples.slice(1 - SAMPLES_MAX), newest];

/** A service as the called agent and its source know it. */
function joined(service, atSource, cluster) {
    const own = service.conditions.map((condition) => ({ ...condition, peer: cluster.own?.name }));
    const source = (atSource?.conditions ?? []).map((condition) => ({ ...condition, peer: service.source_peer_name }));
    return {
        ...service,
        state: atSource?.state ?? service.state,
        current_target_peer_id: atSource?.current_target_peer_id ?? service.current_target_peer_id,
        traffic: atSource?.traffic ?? service.traffic ?? null,
        conditions: [...source, ...own],
        isUnheard: cluster.isAway(service.source_peer_id),
    };
}
