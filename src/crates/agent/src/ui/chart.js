// A chart of throughput over time. The vertical axis starts at 0, and periods without samples appear as gaps.

import { h } from "./dom.js";
import { clock, duration, rate } from "./format.js";
import { table } from "./parts.js";

const [SPAN_MIN_MS, SPAN_MAX_MS] = [60_000, 300_000];
/** Two samples that are at least this far apart are not joined by a line. */
const GAP_MS = 12_000;
const STEPS = [1, 1.5, 2, 3, 4, 5, 6, 8, 10];
const SERIES = [
    ["toTarget", "To target"],
    ["toSource", "To source"],
];

/** Rounds a rate up to a round number for the top of the vertical axis. */
function ceiling(value) {
    const power = 10 ** Math.floor(Math.log10(Math.max(value, 1000)));
    return power * STEPS.find((step) => step * power >= value);
}

/** Returns the SVG paths of one series: its line, and the shaded area below the line. */
function plot(samples, name, [end, span], top) {
    const runs = [];
    samples.forEach((sample, i) => {
        const x = (1000 * (1 - (end - sample.at) / span)).toFixed(1);
        const y = (100 * (1 - sample[name] / top)).toFixed(2);
        if (i === 0 || sample.at - samples[i - 1].at >= GAP_MS) runs.push([]);
        runs.at(-1).push([x, y]);
    });
    const line = (run) => `M${run.join("L")}`;
    return [
        h("path", { class: `area ${name}`, d: runs.map((run) => `${line(run)}V100H${run[0][0]}Z`).join("") }),
        h("path", { class: name, d: runs.map(line).join("") }),
    ];
}

const STATISTICS = [
    ["Now", (values) => values.at(-1)],
    ["Average", (values) => values.reduce((sum, value) => sum + value, 0) / values.length],
    ["p95", (values) => values.sort((a, b) => a - b)[Math.ceil(values.length * 0.95) - 1]],
    ["Peak", (values) => Math.max(...values)],
];

export function chart(title, all, limitMbps = 0) {
    const end = all.at(-1)?.at ?? 0;
    const samples = all.filter((sample) => sample.at > end - SPAN_MAX_MS);
    if (samples.length < 2) return h("p", { class: "waiting" }, "Collecting samples…");
    const span = Math.max(SPAN_MIN_MS, end - samples[0].at);
    const limit = limitMbps * 1e6;
    const peak = Math.max(...samples.flatMap((sample) => [sample.toTarget, sample.toSource]));
    const top = ceiling(Math.max(peak, limit));
    const interval = Math.round((end - samples[0].at) / (samples.length - 1) / 1000);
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
                SERIES.map(([name]) => plot(samples, name, [end, span], top)),
            ),
        ),
        h(
            "div",
            { class: "span", "aria-hidden": "true" },
            h("span", null, `${duration(span)} ago`),
            h("span", null, clock(end)),
        ),
        h(
            "div",
            { class: "figures" },
            table(
                `${title}: last ${samples.length} samples`,
                [
                    {
                        name: interval > 0 ? `Sampled every ${interval} s` : "Direction",
                        cell: ([name, text]) => [h("span", { class: `key ${name}` }), text],
                    },
                    ...STATISTICS.map(([name, of]) => ({
                        name,
                        class: "figure",
                        cell: ([series]) => rate(of(samples.map((sample) => sample[series]))),
                    })),
                ],
                SERIES,
                ([name]) => name,
            ),
        ),
        limit > 0 && h("p", { class: "quiet" }, h("span", { class: "key limit" }), `Bandwidth limit: ${rate(limit)}`),
    );
}
