// Rates over time: from 0, with gaps where nothing was measured.

import { h } from "./dom.js";
import { clock, lasted, rate } from "./format.js";
import { table } from "./parts.js";

const [SPAN_MIN_MS, SPAN_MAX_MS] = [60_000, 300_000];
/** Further apart, two samples have a gap between them. */
const GAP_MS = 12_000;
const STEPS = [1, 1.5, 2, 3, 4, 5, 6, 8, 10];
const SERIES = [
    ["toTarget", "to the target"],
    ["toSource", "to the source"],
];

/** The next round figure above the largest one. */
function ceiling(value) {
    const power = 10 ** Math.floor(Math.log10(Math.max(value, 1000)));
    return power * STEPS.find((step) => step * power >= value);
}

function line(samples, name, [end, span], top) {
    let [path, before] = ["", null];
    for (const sample of samples) {
        const x = (1000 * (1 - (end - sample.at) / span)).toFixed(1);
        const y = (100 * (1 - sample[name] / top)).toFixed(2);
        path += `${before !== null && sample.at - before < GAP_MS ? "L" : "M"}${x} ${y}`;
        before = sample.at;
    }
    return path;
}

const FIGURES = [
    ["now", (values) => values.at(-1)],
    ["average", (values) => values.reduce((sum, value) => sum + value, 0) / values.length],
    ["p95", (values) => values.sort((a, b) => a - b)[Math.ceil(values.length * 0.95) - 1]],
    ["peak", (values) => Math.max(...values)],
];

export function chart(title, all, limitMbps = 0) {
    const end = all.at(-1)?.at ?? 0;
    const samples = all.filter((sample) => sample.at > end - SPAN_MAX_MS);
    if (samples.length < 2) return h("p", { class: "waiting" }, "Measuring …");
    const span = Math.max(SPAN_MIN_MS, end - samples[0].at);
    const limit = limitMbps * 1e6;
    const peak = Math.max(...samples.flatMap((sample) => [sample.toTarget, sample.toSource]));
    const top = ceiling(Math.max(peak, limit));
    const apart = Math.round((end - samples[0].at) / (samples.length - 1) / 1000);
    return h(
        "figure",
        { class: "chart" },
        h(
            "div",
            { class: "plot" },
            h(
                "div",
                { class: "scale", "aria-hidden": "true" },
                [top, top / 2, 0].map((value) => h("span", null, value ? rate(value) : "0")),
            ),
            h(
                "svg",
                { viewBox: "0 0 1000 100", preserveAspectRatio: "none", role: "img", "aria-label": title },
                h("path", { class: "grid", d: "M0 0H1000M0 50H1000M0 100H1000" }),
                limit > 0 && h("path", { class: "limit", d: `M0 ${100 * (1 - limit / top)}H1000` }),
                SERIES.map(([name]) => h("path", { class: name, d: line(samples, name, [end, span], top) })),
            ),
        ),
        h(
            "div",
            { class: "span", "aria-hidden": "true" },
            h("span", null, `${lasted(span)} ago`),
            h("span", null, clock(end)),
        ),
        h(
            "div",
            { class: "figures" },
            table(
                `${title}: last ${samples.length} samples`,
                [
                    {
                        name: apart > 0 ? `A sample every ${apart} s` : "Since now",
                        cell: ([name, text]) => [h("span", { class: `key ${name}` }), text],
                    },
                    ...FIGURES.map(([name, of]) => ({
                        name,
                        class: "figure",
                        cell: ([series]) => rate(of(samples.map((sample) => sample[series]))),
                    })),
                ],
                SERIES,
                ([name]) => name,
            ),
        ),
        limit > 0 && h("p", { class: "quiet" }, h("span", { class: "key limit" }), `limit ${rate(limit)}`),
    );
}
