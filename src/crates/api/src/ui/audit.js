// The Audit page: who changed what through one agent.

import { h } from "./dom.js";
import { clock, credentialLabel, plainAddress } from "./format.js";
import { address, empty, peerHead, placeholder, quiet, shownHost, state, table } from "./parts.js";
import { call } from "./session.js";

const SHOWN = 200;
const CLIENT_ID = /\bcli_[0-9A-Z]{26}\b/g;

/** Shows the agent's sentence, in which only a credential without a description still has its ID. */
function change(entry) {
    // An agent of release 0.7.0 sends no sentence.
    const text = entry.summary ?? `${entry.actor_name ?? entry.actor} called ${entry.verb} on ${entry.object_name ?? entry.object}.`;
    const named = text.replace(CLIENT_ID, (id) => `Credential ${credentialLabel(id)}`);
    return h("span", { title: `${entry.actor}: ${entry.verb} ${entry.object}` }, named);
}

export default {
    title: "Audit",
    scope: "admin",
    every: 10_000,
    load: async ({ query }) => (await call(`v1/audit?limit=${SHOWN}`, { peer: query.get("peer") })).entries,
    view(page) {
        const { loaded } = page;
        const entries = loaded.value;
        return [
            peerHead(page, "Audit", ["audit", "list"]),
            quiet(`Each host keeps its own log. This one lists the changes that were made on or through ${shownHost(page)}.`),
            placeholder(loaded),
            entries?.length === 0 && empty("This log is empty."),
            entries?.length > 0 &&
                table(
                    "Changes, newest first",
                    [
                        { name: "Time", class: "time", cell: (entry) => clock(entry.time) },
                        { name: "Change", class: "description", cell: change },
                        { name: "From", cell: (entry) => address(plainAddress(entry.source)) },
                        {
                            name: "Result",
                            cell: (entry) => (entry.result === "ok" ? state("ok") : state(entry.result, "bad")),
                        },
                    ],
                    entries,
                    (entry) => entry.request_id,
                ),
        ];
    },
};
