// The stream of events, taken up again where it broke off.

import { open } from "./session.js";

/** A living stream has a line every 15 s. */
const SILENCE_MAX_MS = 25_000;
const OPENED_WITHIN_MS = 5_000;
const STALE_AFTER_MS = 8_000;
const PAUSES_MS = [250, 500, 1000, 2000];
/** After a refusal: a scope or the license has to change. */
const PAUSE_REFUSED_MS = 10_000;

/** Follows the events until `stop`. */
export class Live {
    /** When the stream was last heard. */
    heardAt = Date.now();
    #isOpen = false;
    #last = "0";
    #ended = new AbortController();
    #stream = null;

    constructor(told) {
        this.told = told;
    }

    get state() {
        if (this.#isOpen) return "live";
        return Date.now() - this.heardAt > STALE_AFTER_MS ? "stale" : "reconnecting";
    }

    /** Tells `event(event)`, `changed()` of the state, `refused(why)`. */
    async run() {
        let failures = 0;
        while (!this.#ended.signal.aborted) {
            let pause = PAUSES_MS[Math.min(failures, PAUSES_MS.length - 1)];
            this.#stream = new AbortController();
            try {
                await this.#listen(() => {
                    failures = 0;
                    this.heardAt = Date.now();
                    this.#turn(true);
                });
            } catch (e) {
                if (e.status === 401 || e.status === 403) this.told.refused(e);
                if (e.status === 403) pause = PAUSE_REFUSED_MS;
            }
            if (this.#ended.signal.aborted) return;
            this.#turn(false);
            failures += 1;
            await new Promise((resolve) => setTimeout(resolve, pause));
        }
    }

    stop() {
        this.#ended.abort();
        this.#stream?.abort();
    }

    /** Another call had no answer: the stream may be dead without knowing. */
    doubt() {
        this.#stream?.abort();
    }

    #turn(isOpen) {
        const changed = isOpen !== this.#isOpen;
        this.#isOpen = isOpen;
        if (changed) this.told.changed();
    }

    async #listen(heard) {
        const stream = this.#stream;
        const giveUp = () => stream.abort();
        let silence = setTimeout(giveUp, OPENED_WITHIN_MS);
        try {
            const headers = { "last-event-id": this.#last };
            const answer = await open("v1/events", { headers, endless: true, signal: stream.signal });
            const reader = answer.body.pipeThrough(new TextDecoderStream()).getReader();
            let rest = "";
            while (true) {
                clearTimeout(silence);
                silence = setTimeout(giveUp, SILENCE_MAX_MS);
                const { done, value } = await reader.read();
                if (done) return;
                heard();
                const blocks = (rest + value).split("\n\n");
                rest = blocks.pop();
                blocks.forEach((block) => this.#take(block));
            }
        } finally {
            clearTimeout(silence);
        }
    }

    #take(block) {
        const lines = block.split("\n");
        const field = (name) => lines.find((line) => line.startsWith(`${name}: `))?.slice(name.length + 2);
        this.#last = field("id") ?? this.#last;
        const data = field("data");
        if (data) this.told.event(JSON.parse(data));
    }
}
