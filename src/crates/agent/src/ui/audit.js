import { h } from "./dom.js";
import { clock } from "./format.js";
import { empty, headAt, instead, state, table } from "./parts.js";
import { call } from "./session.js";

const SHOWN = 200;

export default {
    title: "Audit",
    scope: "admin",
    every: 10_000,
    load: async ({ query }) => (await call(`v1/audit?limit=${SHOWN}`, { peer: query.get("peer") })).entries,
    view(page) {
        const entries = page.loaded.value;
        return [
            headAt(page, "Audit", ["audit", "list"]),
            instead(page.loaded),
            entries?.length === 0 && empty("Nobody has changed anything by this agent yet."),
            entries?.length > 0 &&
                table(
                    "Changes, newest first",
                    [
                        { name: "Time", class: "time", cell: (entry) => clock(entry.time) },
                        { name: "What", cell: (entry) => h("code", null, entry.verb) },
                        {
                            name: "Result",
                            cell: (entry) => (entry.result === "ok" ? state("ok") : state(entry.result, "bad")),
                        },
                        { name: "On", class: "long", cell: (entry) => entry.object_name ?? h("code", null, entry.object) },
                        {
                            name: "Who",
                            class: "long",
                            cell: (entry) => [
                                entry.actor_name ?? h("code", null, entry.actor),
                                h("small", null, `from ${entry.source}`),
                            ],
                        },
                    ],
                    entries,
                    (entry) => entry.request_id,
                ),
        ];
    },
};
