// The Audit page: who changed what through one agent.

import { h } from "./dom.js";
import { capitalized, clock, credentialLabel, plainAddress } from "./format.js";
import { address, empty, peerHead, placeholder, state, table, unbroken } from "./parts.js";
import { call } from "./session.js";

const SHOWN = 200;
const ACTORS = { anonymous: "Anonymous", recovery: "Recovery token" };
const ID = /\b(?:cli|peer|svc)_[0-9A-Z]{26}\b/g;

/** Replaces the IDs of credentials, peers and services in `text` with names. The agent has already named what it could. */
function withNames(text, cluster) {
    return text.replace(ID, (id) => {
        if (id.startsWith("cli_")) return `unnamed credential ${credentialLabel(id)}`;
        return [...cluster.peers, ...cluster.services].find((known) => known.id === id)?.name ?? id;
    });
}

function actor(entry, cluster) {
    const name = withNames(entry.actor_name ?? ACTORS[entry.actor] ?? entry.actor, cluster);
    return [h("span", { title: entry.actor }, name), h("small", null, "from ", address(plainAddress(entry.source)))];
}

/** Returns the name of the object that was changed, or the path of the request if the object has no name. */
function object(entry, cluster) {
    const last = entry.object.split("/").at(-1);
    const name = entry.object_name ?? withNames(last, cluster);
    if (entry.object_name || name !== last) {
        return h("span", { title: entry.object }, name.includes(" ") ? name : unbroken(name));
    }
    return h(
        "code",
        null,
        entry.object.split(/(?=\/)/).map((segment) => [h("wbr"), unbroken(segment)]),
    );
}

/** Turns an operation ID such as `createService` into "Create service". */
const action = ({ verb }) =>
    h("span", { title: verb }, capitalized(verb.replace(/[A-Z]/g, (letter) => ` ${letter.toLowerCase()}`)));

export default {
    title: "Audit",
    scope: "admin",
    every: 10_000,
    load: async ({ query }) => (await call(`v1/audit?limit=${SHOWN}`, { peer: query.get("peer") })).entries,
    view(page) {
        const { cluster, loaded } = page;
        const entries = loaded.value;
        return [
            peerHead(page, "Audit", ["audit", "list"]),
            placeholder(loaded),
            entries?.length === 0 && empty("No changes have been made through this agent yet."),
            entries?.length > 0 &&
                table(
                    "Changes, newest first",
                    [
                        { name: "Time", class: "time", cell: (entry) => clock(entry.time) },
                        { name: "Action", cell: action },
                        { name: "Object", class: "long", cell: (entry) => object(entry, cluster) },
                        { name: "Requested by", class: "long", cell: (entry) => actor(entry, cluster) },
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
