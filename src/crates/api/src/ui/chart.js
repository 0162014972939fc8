// Charts of figures over time. The vertical axis starts at 0, and periods without samples appear as gaps.

import { h } from "./dom.js";
import { clock, rate } from "./format.js";
import { table } from "./parts.js";

const SPAN_MIN_MS = 60_000;
/** How far back a chart of samples that the browser has taken reaches. */
const LIVE_SPAN_MS = 300_000;
/** Two samples that are at least this far apart are not joined by a line. A slow agent is polled less often. */
const GAP_MS = 60_000;
/** Where the time axis has its labels. */
const TICKS = [0, 1 / 3, 2 / 3, 1];
const STEPS = [1, 1.5, 2, 3, 4, 5, 6, 8, 10];
/** The CSS classes of the first and the second series of a chart. */
const COLOURS = ["first", "second"];

/**
 * Formats a time for a chart that covers `span` milliseconds. Only a short chart needs the seconds.
 * @param {number} at
 * @param {number} span
 */
const timeOfDay = (at, span) => clock(at, at).slice(0, span > LIVE_SPAN_MS ? 5 : 8);

/** Rounds a value up to a round number for the top of the vertical axis. */
function ceiling(value) {
    const power = 10 ** Math.floor(Math.log10(value));
    return power * STEPS.find((step) => step * power >= value);
}

/** Returns the SVG paths of one series: its line, and the shaded area below the line. */
function plot(samples, name, colour, [end, span], top) {
    const runs = [];
    const x = (at) => Math.max(0, 1000 * (1 - (end - at) / span)).toFixed(1);
    samples.forEach(({ at, since = at, isAfterGap, [name]: value }, i) => {
        const y = (100 * (1 - value / top)).toFixed(2);
        if (i === 0 || isAfterGap || since - samples[i - 1].at >= GAP_MS) runs.push([]);
        runs.at(-1).push([x(since), y], [x(at), y]);
    });
    const line = (run) => `M${run.join("L")}`;
    return [
        h("path", { class: `area ${colour}`, d: runs.map((run) => `${line(run)}V100H${run[0][0]}Z`).join("") }),
        h("path", { class: colour, d: runs.map(line).join("") }),
    ];
}

/** Returns the mean of a series, in which a sample that covers a period weighs as much as that period is long. */
function average(samples, name) {
    const weight = ({ at, since }) => (since === undefined ? 1 : at - since);
    const sum = (of) => samples.reduce((total, sample) => total + of(sample), 0);
    return sum((sample) => sample[name] * weight(sample)) / sum(weight);
}

const sorted = (samples, name) => samples.map((sample) => sample[name]).sort((a, b) => a - b);

const STATISTICS = [
    ["Latest", (samples, name) => samples.at(-1)[name]],
    ["Average", average],
    ["p95", (samples, name) => sorted(samples, name)[Math.ceil(samples.length * 0.95) - 1]],
    ["Peak", (samples, name) => sorted(samples, name).at(-1)],
];

/**
 * Draws `samples`, oldest first. Each has a time `at` and a value for each of the `series`, which are `[name, label]`. A
 * sample that stands for a period also has its start, `since`. The chart covers `[start, end]`, and its vertical axis
 * reaches at least `topMin`. `resolution` says how the samples were taken.
 */
export function chart(title, samples, { series, format, period: [start, end], topMin, resolution, limit = 0 }) {
    const span = Math.max(SPAN_MIN_MS, end - start);
    const top = ceiling(Math.max(topMin, limit, ...samples.flatMap((sample) => series.map(([name]) => sample[name]))));
    return h(
        "figure",
        { class: "chart" },
        h(
            "div",
            { class: "plot" },
            h(
                "div",
                { class: "scale", "aria-hidden": "true" },
                [top, top / 2, 0].map((value) => h("span", null, value ? format(value) : "0")),
            ),
            h(
                "svg",
                { viewBox: "0 0 1000 100", preserveAspectRatio: "none", role: "img", "aria-label": title },
                h("path", { class: "grid", d: "M0 0H1000M0 50H1000M0 100H1000" }),
                h("path", { class: "grid", d: TICKS.map((share) => `M${1000 * share} 0V100`).join("") }),
                limit > 0 && h("path", { class: "limit", d: `M0 ${100 * (1 - limit / top)}H1000` }),
                series.map(([name], i) => plot(samples, name, COLOURS[i], [end, span], top)),
            ),
        ),
        h(
            "div",
            { class: "span", "aria-hidden": "true" },
            TICKS.map((share) => h("span", null, timeOfDay(end - span * (1 - share), span))),
        ),
        h(
            "div",
            { class: "figures" },
            table(
                `${title}: last ${samples.length} samples`,
                [
                    {
                        name: resolution,
                        cell: (row) => [h("span", { class: `key ${COLOURS[series.indexOf(row)]}` }), row[1]],
                    },
                    ...STATISTICS.map(([name, of]) => ({
                        name,
                        class: "figure",
                        cell: ([figure]) => format(of(samples, figure)),
                    })),
                ],
                series,
                ([name]) => name,
            ),
        ),
        limit > 0 && h("p", { class: "quiet" }, h("span", { class: "key limit" }), `Bandwidth limit: ${format(limit)}`),
    );
}

/**
 * Draws the last minutes of the samples that the browser has taken.
 * @param {string} title
 * @param {{at: number}[]} all
 * @param {{series: string[][], format: (value: number) => string, topMin: number, limit?: number}} options
 */
export function liveChart(title, all, options, end = all.at(-1)?.at ?? 0) {
    const samples = all.filter((sample) => sample.at > end - LIVE_SPAN_MS);
    if (samples.length < 2) return h("p", { class: "empty quiet" }, "Collecting samples…");
    const interval = Math.max(1, Math.round((samples.at(-1).at - samples[0].at) / (samples.length - 1) / 1000));
    return chart(title, samples, { ...options, period: [samples[0].at, end], resolution: `Every ${interval} s` });
}

/** Draws the throughput samples of one or more services. */
export function throughputChart(title, all, limitMbps = 0) {
    return liveChart(title, all, {
        series: [
            ["toTarget", "To target"],
            ["toSource", "To source"],
        ],
        format: rate,
        topMin: 1000,
        limit: limitMbps * 1e6,
    });
}
