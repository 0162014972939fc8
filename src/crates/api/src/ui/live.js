// Follows the agent's server-sent events. After a disconnect, the stream resumes from the last event received.

import { request } from "./session.js";

/** How long the stream may be silent before it counts as dead. The agent sends a keepalive every 15 s. */
const IDLE_TIMEOUT_MS = 25_000;
const CONNECT_TIMEOUT_MS = 5_000;
const STALE_AFTER_MS = 8_000;
const BACKOFF_MS = [250, 500, 1000, 2000];
/** The retry delay after a 403 response. It is long because a scope or the license must change first. */
const FORBIDDEN_BACKOFF_MS = 10_000;

/** A subscription to the agent's events, which reconnects until `stop` is called. */
export class Live {
    /** When data last arrived on the stream. */
    receivedAt = Date.now();
    /** Whether all events that the agent had kept have arrived. */
    hasBacklog = false;
    #isOpen = false;
    #last = "0";
    #ended = new AbortController();
    #stream = null;

    constructor(listener) {
        this.listener = listener;
    }

    get state() {
        if (this.#isOpen) return "live";
        return Date.now() - this.receivedAt > STALE_AFTER_MS ? "stale" : "reconnecting";
    }

    /** Calls the listener's `event(event)` for each event, `changed()` when `state` changes, and `rejected(error)` on 401 or 403. */
    async run() {
        let failures = 0;
        while (!this.#ended.signal.aborted) {
            let delay = BACKOFF_MS[Math.min(failures, BACKOFF_MS.length - 1)];
            this.#stream = new AbortController();
            try {
                await this.#listen(() => {
                    failures = 0;
                    this.receivedAt = Date.now();
                    this.#setOpen(true);
                });
            } catch (e) {
                if (this.#ended.signal.aborted) return;
                if (e.status === 401 || e.status === 403) this.listener.rejected(e);
                if (e.status === 403) delay = FORBIDDEN_BACKOFF_MS;
            }
            if (this.#ended.signal.aborted) return;
            this.#setOpen(false);
            failures += 1;
            await new Promise((resolve) => setTimeout(resolve, delay));
        }
    }

    stop() {
        this.#ended.abort();
        this.#stream?.abort();
    }

    /** Reopens the stream. This is called when another request got no response, because the stream may be dead too. */
    reconnect() {
        this.#stream?.abort();
    }

    #setOpen(isOpen) {
        const changed = isOpen !== this.#isOpen;
        this.#isOpen = isOpen;
        if (changed) this.listener.changed();
    }

    async #listen(received) {
        const stream = this.#stream;
        const giveUp = () => stream.abort();
        let silence = setTimeout(giveUp, CONNECT_TIMEOUT_MS);
        try {
            const headers = { "last-event-id": this.#last };
            const response = await request("v1/events", { headers, isStream: true, signal: stream.signal });
            const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
            let rest = "";
            while (true) {
                clearTimeout(silence);
                silence = setTimeout(giveUp, IDLE_TIMEOUT_MS);
                const { done, value } = await reader.read();
                if (done) return;
                received();
                const blocks = (rest + value).split("\n\n");
                rest = blocks.pop();
                blocks.forEach((block) => this.#parse(block));
            }
        } finally {
            clearTimeout(silence);
        }
    }

    #parse(block) {
        const lines = block.split("\n");
        const field = (name) => lines.find((line) => line.startsWith(`${name}: `))?.slice(name.length + 2);
        this.#last = field("id") ?? this.#last;
        const data = field("data");
        if (data) this.listener.event(JSON.parse(data));
        if (lines.includes(": live") && !this.hasBacklog) {
            this.hasBacklog = true;
            this.listener.changed();
        }
    }
}
